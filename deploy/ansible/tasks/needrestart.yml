# After an automatic update, needrestart would end the jobs on a mount, and restart all nodes at once.
- name: Create the folder of needrestart's settings, which may be installed later
  ansible.builtin.file:
    path: /etc/needrestart/conf.d
    state: directory
    mode: "755"

- name: Keep needrestart from restarting nodes and mounts
  ansible.builtin.copy:
    content: "$nrconf{override_rc}{qr(^nokv(-mount@|[.]service))} = 0;\n"
    dest: /etc/needrestart/conf.d/nokv.conf
    mode: "644"
