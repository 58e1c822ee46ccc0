- name: Require a healthy cluster
  ansible.builtin.import_tasks: health.yml
  vars:
    _tries: 3
  when: not _force

- name: Create a backup before the upgrade
  ansible.builtin.command: "{{ _with_environment }} {{ _nokv }} backup create {{ _config }}"
  when: not (_is_installed or _force) and inventory_hostname == ansible_play_hosts_all[0]
  changed_when: true

- name: Install the wheel
  ansible.builtin.include_tasks: install.yml
  when: not _is_installed

- name: Configure the node
  ansible.builtin.import_tasks: node.yml

- name: Find files that are newer than the running node
  ansible.builtin.shell: |
    set -e
    started=@0
    if systemctl is-active --quiet nokv; then
      started=$(systemctl show nokv --value --property ExecMainStartTimestamp --timestamp us+utc)
    fi
    find /opt/nokv/wheel.sha256 /etc/nokv/node.toml /etc/nokv/environment /etc/systemd/system/nokv.service -newermt "$started"
  register: _newer
  changed_when: false

- name: Restart with these files
  when: _newer.stdout != ''
  block:
    - name: Require that the cluster is still healthy
      ansible.builtin.import_tasks: health.yml
      vars:
        _tries: 3
      when: not _force
    - name: Restart the node
      ansible.builtin.systemd_service:
        name: nokv
        state: restarted
        daemon_reload: true
    - name: Wait for the node
      ansible.builtin.import_tasks: health.yml
