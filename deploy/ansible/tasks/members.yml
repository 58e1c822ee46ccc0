- name: Read the incarnation of each new node
  ansible.builtin.command: grep -oP '"incarnation":\s*\K[0-9]+' {{ _settings.data_dir | quote }}/node.json
  register: _incarnation
  changed_when: false
  when: inventory_hostname in _joining

# This comes first, because a new node may have a lost one's address.
- name: Remove the lost nodes
  ansible.builtin.command: "{{ _nokv }} member remove {{ item }} {{ _config }}"
  loop: "{{ _members | map(attribute='node') | intersect(_lost) }}"
  delegate_to: "{{ _first }}"
  run_once: true
  changed_when: true

- name: Add the new nodes, in the order of their numbers
  ansible.builtin.command: >-
    {{ _nokv }} member add {{ _its._number }} --incarnation {{ _its._incarnation.stdout }}
    --peer {{ _its._peer }} --rpc {{ _its._rpc }} --wait {{ _config }}
  vars:
    _its: "{{ hostvars[item] }}"
  loop: "{{ _joining }}"
  delegate_to: "{{ _first }}"
  run_once: true
  changed_when: true
