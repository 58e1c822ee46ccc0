- name: Install the wheel
  ansible.builtin.include_tasks: install.yml

- name: Create the user of the service
  ansible.builtin.user:
    name: nokv
    system: true
    home: /var/lib/nokv
    create_home: false
    shell: /usr/sbin/nologin

- name: Create the directories
  ansible.builtin.file:
    path: "{{ item.path }}"
    state: directory
    owner: "{{ item.owner }}"
    group: "{{ item.owner }}"
    mode: "{{ item.mode }}"
  loop:
    - {path: /etc/nokv, owner: root, mode: "755"}
    - {path: "{{ _settings.data_dir }}", owner: nokv, mode: "700"}

- name: Configure the node
  ansible.builtin.import_tasks: node.yml

# The join file has the admin secret. It exists only in /run, while one of these commands runs.
- name: Create the cluster
  ansible.builtin.command: >-
    {{ _with_environment }} --property RuntimeDirectory=nokv-init
    {{ _nokv }} init {{ _config }} --node {{ nokv_node }} --join-file /run/nokv-init/join.json
    --store {{ nokv_store | quote }} {{ nokv_store_options | default('') }}
    {% for name in groups.nokv_nodes %}
    --member {{ hostvars[name].nokv_node }}={{ hostvars[name]['_peer'] }},{{ hostvars[name]['_rpc'] }}
    {% endfor %}
  when: not _initialised and inventory_hostname == _first
  changed_when: true

- name: Read the join file
  ansible.builtin.shell: |
    set -e
    trap 'rm -f /run/nokv-join.json' EXIT
    {{ _nokv }} member join-file /run/nokv-join.json {{ _config }} > /dev/null
    cat /run/nokv-join.json
  delegate_to: "{{ _first }}"
  run_once: true
  register: _join_file
  changed_when: false
  no_log: true

- name: Join the cluster
  when: not _here.cluster and inventory_hostname != _first
  block:
    - name: Initialise the other nodes
      ansible.builtin.command:
        cmd: "{{ _nokv }} init {{ _config }} --node {{ nokv_node }} --join /dev/stdin"
        stdin: "{{ _join_file.stdout }}"
      register: _joined
      changed_when: true
      failed_when: false
      no_log: true
    - name: Report a failure without the join file
      ansible.builtin.fail:
        msg: "{{ _joined.stderr }}"
      when: _joined.rc != 0

- name: Create the CA on this machine
  ansible.builtin.command:
    cmd: nokv certs init --cluster {{ (_join_file.stdout | from_json).cluster }} --dir {{ _certs | quote }}
    creates: "{{ _certs }}/ca.crt"
  delegate_to: localhost
  become: false
  run_once: true
