- name: Ask the leader for the members
  ansible.builtin.command: "{{ _nokv }} member list --json --timeout {{ nokv_wait_s | default(60) }} {{ _config }}"
  delegate_to: "{{ _first }}"
  become: true
  register: _member_list
  changed_when: false
  failed_when: false

- name: Compare the members with the inventory
  ansible.builtin.fail:
    msg: "{{ _problem | trim }}"
  when: _problem | default('', true) | trim != ''
  vars:
    _connected: "{{ _members | selectattr('connected') | map(attribute='node') }}"
    _listed: "{{ _members | map(attribute='node') }}"
    _voters: "{{ _members | selectattr('voter') | map(attribute='node') }}"
    _empty: "{{ _nodes | rejectattr('cluster') | map(attribute='name') | map('extract', hostvars, '_number') }}"
    _problem: >-
      {% if _member_list.rc %}
      No majority of the nodes answers. Start them, or see docs/guides/operations/restore.md. {{ _member_list.stderr }}
      {% elif _lost | intersect(_connected) %}
      Node {{ _lost | intersect(_connected) | first }} still runs. Correct nokv_replace, or stop that node.
      {% elif _listed | difference(_numbers + _lost) %}
      Node {{ _listed | difference(_numbers + _lost) | first }} is a member. List it in nokv_nodes, or name it in nokv_replace.
      {% elif _empty | intersect(_listed) %}
      The machine of node {{ _empty | intersect(_listed) | first }} has lost its data directory. Mount the disk,
      or give it a new nokv_node, and name the old one in nokv_replace.
      {% elif _empty and _empty | min < (_listed + _lost) | max %}
      A new node needs a nokv_node above {{ (_listed + _lost) | max }}, got {{ _empty | min }}.
      {% elif _voters | difference(_connected + _lost) %}
      Node {{ _voters | difference(_connected + _lost) | first }} does not answer either. Start it first.
      {% endif %}
