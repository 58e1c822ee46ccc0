- name: Create the CA of the restored cluster on this machine
  ansible.builtin.command:
    cmd: nokv certs init --cluster {{ nokv_restored }} --dir {{ _certs | quote }}
    creates: "{{ _certs }}/ca.crt"
  delegate_to: localhost
  become: false
  run_once: true

- name: Start the restored node with its new certificate
  when: _here.has_started
  block:
    - name: Provide the certificate
      ansible.builtin.import_tasks: node_certificate.yml
    - name: Start the service
      ansible.builtin.systemd_service:
        name: nokv
        state: started
        daemon_reload: true

- name: Check the members before nodes are added
  ansible.builtin.import_tasks: check_members.yml
  run_once: true
