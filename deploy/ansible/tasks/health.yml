- name: Ask whether all nodes of all shards are ready
  ansible.builtin.command: "{{ _nokv }} status --json {{ _config }}"
  register: _status
  until: _is_healthy
  retries: "{{ _tries | default(nokv_wait_s | default(300) | int // 2) }}"
  delay: 2
  changed_when: false
  ignore_errors: true

- name: Stop if the cluster is not healthy
  ansible.builtin.fail:
    msg: >-
      The cluster is not healthy, so the run stops at {{ inventory_hostname }}. Nodes {{ _numbers }} must be ready.
      {% for row in _rows %}
      {{ row.address }}: {{ row.get('error') or row.get('not_ready_reason') or row.get('lacks_space') or 'ready' }}.
      {% endfor %}
      {{ _status.stderr }}
  when: not _is_healthy
