# Also with --limit, because any node may be the only one that still has the cluster.
- name: Survey all nodes
  ansible.builtin.command:
    cmd: "{{ hostvars[item]['_python'] }} -I - {{ item }} {{ _its.tls.ca | quote }} {{ _its.data_dir | quote }}"
    stdin: "{{ lookup('file', 'survey.py') }}"
  vars:
    _its: "{{ hostvars[item]['_settings'] }}"
  loop: "{{ groups.nokv_nodes }}"
  delegate_to: "{{ item }}"
  become: true
  register: _node_surveys
  changed_when: false

# The CA is created after all nodes are initialised, and before any starts. Until then, a run may
# initialise nodes.
- name: Compare the nodes with the inventory
  ansible.builtin.fail:
    msg: "{{ _problem | trim }}"
  when: _problem | default('', true) | trim != ''
  loop: "{{ _nodes }}"
  loop_control:
    label: "{{ item.name }}"
  vars:
    _its: "{{ hostvars[item.name]['_settings'] }}"
    _exists: "{{ (_certs ~ '/ca.crt') is file or _nodes | map(attribute='ca') is any or _nodes | map(attribute='has_started') is any }}"
    _release: '\d+\.\d+\.\d+'
    _problem: >-
      {% if _its | combine(item.manual_settings, recursive=true) != _its %}
      The node.toml of {{ item.name }} has other settings than the inventory. Add them to nokv_settings:
      {% for key, value in _its | combine(item.manual_settings, recursive=true) | dictsort if value != _its.get(key) %}
      {{ key }}: {{ item.manual_settings[key] | to_json }}
      {% endfor %}
      {% elif _exists and not item.cluster %}
      {{ item.name }} has no node in {{ _its.data_dir }}, but a cluster or its CA in {{ _certs }} exists already.
      Mount the disk, or add the node by hand: see docs/guides/operations/nodes.md.
      {% elif item.cluster and item.cluster != _initialised[0].cluster %}
      {{ item.name }} and {{ _initialised[0].name }} belong to different clusters. List only one in nokv_nodes.
      {% elif item.cluster and item.node != hostvars[item.name].nokv_node | int %}
      {{ item.name }} is node {{ item.node }}. Correct its nokv_node.
      {% elif _exists and not ((_certs ~ '/ca.crt') is file and (_certs ~ '/ca.key') is file) %}
      {{ _certs }} lacks the cluster's ca.crt or ca.key. Restore them, or name their folder in nokv_certs.
      {% elif not _force and _wheel | basename | regex_search(_release) is version(item.version | regex_search(_release), '<') %}
      {{ item.name }} has version {{ item.version }}, so it may not start with {{ _wheel | basename }}. Correct nokv_wheel.
      {% elif item.name not in ansible_play_hosts_all and not item.has_started %}
      {{ item.name }} is not set up yet. Include all nodes in --limit.
      {% elif item.name not in ansible_play_hosts_all and item.wheel != _wheel_file.stat.checksum
      and ansible_play_hosts_all | difference(groups.nokv_nodes) %}
      {{ item.name }} must have this wheel before the compute nodes. Include all nodes in --limit.
      {% endif %}
