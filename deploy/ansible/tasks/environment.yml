# Other lines remain. The block is at the end, where it overrides them.
- name: Write /etc/nokv/environment
  ansible.builtin.blockinfile:
    path: /etc/nokv/environment
    create: true
    owner: root
    group: "{{ 'nokv' if _is_node else 'root' }}"
    mode: "{{ '640' if _is_node else '600' }}"
    block: |
      # From nokv_environment in the inventory.
      {% for name, value in nokv_environment | default({}) | dictsort %}
      {{ name }}={{ value | quote }}
      {% endfor %}
      {% if _is_compute %}
      NOKV_CLUSTER={{ _cluster }}
      {% for name, path in _client_tls | dictsort %}
      NOKV_TLS_{{ name | upper }}={{ path }}
      {% endfor %}
      {% if _caches %}
      NOKV_SHARED_CACHE={{ _caches | join(',') }}
      NOKV_SHARED_CACHE_CA=/etc/nokv/caches.crt
      {% endif %}
      {% endif %}
  no_log: true
  diff: false
