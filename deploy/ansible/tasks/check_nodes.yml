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
  ignore_unreachable: true
  ignore_errors: true # Otherwise Ansible ends the run at an unreachable machine nevertheless.

- name: Leave the nodes alone if one is down, and the run is limited to compute nodes
  ansible.builtin.set_fact:
    _skips_nodes: >-
      {{ ansible_limit is defined and ansible_play_hosts_all is subset(groups.nokv_compute | default([]))
      and 2 * _initialised | length > groups.nokv_nodes | length
      and _initialised | selectattr('is_running') | length < groups.nokv_nodes | length
      and not (_force or _adds_nodes) }}

- name: Require all nodes otherwise
  ansible.builtin.fail:
    msg: >-
      {{ item.item }} cannot be used: {{ item.stderr | default(item.msg, true) | trim }}.
      While most nodes are there, you can change the others with --limit nokv_compute.
      To replace a lost node, see docs/guides/operations/ansible.md.
  loop: "{{ _node_surveys.results | reject('in', _answered) }}"
  loop_control:
    label: "{{ item.item }}"
  when: not _skips_nodes

# The CA is created after all nodes are initialised, and before any starts. Until then, a run may
# initialise nodes.
- name: Compare the nodes with the inventory
  ansible.builtin.fail:
    msg: "{{ _problem | trim }}"
  when: _problem | default('', true) | trim != ''
  loop: "{{ _initialised if _skips_nodes else _nodes }}"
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
      {% elif _adds_nodes and not (_initialised and _initialised[0].has_started) %}
      No node has the cluster. Mount the disks, or restore it: see docs/guides/operations/restore.md.
      {% elif _exists and not item.cluster and not _adds_nodes %}
      {{ item.name }} has no node in {{ _its.data_dir }}, but a cluster or its CA in {{ _certs }} exists already.
      Mount the disk. If it is lost, give the machine a new nokv_node, and add -e nokv_replace=OLD_NUMBER.
      {% elif item.cluster and item.cluster != nokv_restored | default(item.cluster) | string %}
      {{ item.name }} belongs to cluster {{ item.cluster }}. Correct nokv_restored, or stop that node, and move {{ _its.data_dir }} aside.
      {% elif item.cluster and item.cluster != _initialised[0].cluster %}
      {{ item.name }} and {{ _initialised[0].name }} belong to different clusters. List only one in nokv_nodes.
      {% elif item.cluster and item.node != hostvars[item.name].nokv_node | int %}
      {{ item.name }} is node {{ item.node }}. Correct its nokv_node.
      {% if item.node in _lost %}To use the machine again, stop that node, and move {{ _its.data_dir }} aside.{% endif %}
      {% elif _exists and not ((_certs ~ '/ca.crt') is file and (_certs ~ '/ca.key') is file)
      and not (nokv_restored is defined and item.name in ansible_play_hosts_all) %}
      {{ _certs }} lacks the cluster's ca.crt or ca.key. Restore them, or name their folder in nokv_certs.
      After the restore of a cluster, add -e nokv_restored=ID.
      {% elif nokv_restored is defined and (_certs ~ '/ca.crt') is file
      and (nokv_restored | string)[:59] not in lookup('pipe', 'openssl x509 -noout -subject -in ' ~ (_certs ~ '/ca.crt') | quote) %}
      {{ _certs }} has the CA of another cluster. Move that folder aside, and this run creates a new one.
      {% elif not _force and _wheel | basename | regex_search(_release) is version(item.version | regex_search(_release), '<') %}
      {{ item.name }} has version {{ item.version }}, so it may not start with {{ _wheel | basename }}. Correct nokv_wheel.
      {% elif item.name not in ansible_play_hosts_all and
      (not (item.has_started or _skips_nodes) or _adds_nodes and ansible_play_hosts_all | intersect(groups.nokv_nodes)) %}
      The cluster is not set up yet, and needs {{ item.name }}. Include all nodes in --limit.
      {% elif item.wheel != _wheel_file.stat.checksum and (_skips_nodes
      or item.name not in ansible_play_hosts_all and ansible_play_hosts_all | difference(groups.nokv_nodes)) %}
      {{ item.name }} must have this wheel before the compute nodes. Keep its nokv_wheel, or include all nodes in --limit.
      {% endif %}

- name: Check the members before a node is replaced
  ansible.builtin.include_tasks: check_members.yml
  when: nokv_replace is defined
