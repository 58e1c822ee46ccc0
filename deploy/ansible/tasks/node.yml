- name: Write the environment
  ansible.builtin.import_tasks: environment.yml

- name: Write node.toml
  ansible.builtin.template:
    src: node.toml.j2
    dest: /etc/nokv/node.toml
    mode: "644"
    # The check needs the certificate. On a new node, `nokv init` checks the settings.
    validate: "{{ _nokv ~ ' config check %s' if _here.has_started else omit }}"

- name: Write the unit
  ansible.builtin.import_tasks: unit.yml
  vars:
    _unit: nokv.service
    _action: unit
