- name: Provide the certificate of the node
  ansible.builtin.import_tasks: certificate.yml
  vars:
    _holder: [node, "{{ nokv_node }}"]
    _tls: "{{ _settings.tls }}"
    _owner: nokv
