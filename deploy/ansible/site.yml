# Install or upgrade NoKV on all machines: see docs/guides/operations/ansible.md.
#
# Each step follows from the state of the machines, and none from a handler. So a run completes
# the work of an interrupted one.

- name: Check the groups
  hosts: all:localhost
  gather_facts: false
  tasks:
    - name: Require nodes # noqa: run-once[task]
      ansible.builtin.assert:
        that: groups.nokv_nodes | default([]) | length > 0
        fail_msg: The inventory has no machine in the group nokv_nodes. See inventory.example.yml.
        quiet: true
      run_once: true

- name: Check before anything changes
  hosts: nokv_nodes:nokv_compute
  gather_facts: false
  any_errors_fatal: true
  tasks:
    - name: Check the inventory
      ansible.builtin.import_tasks: tasks/check_inventory.yml
    - name: Check the nodes # noqa: run-once[task]
      ansible.builtin.import_tasks: tasks/check_nodes.yml
      run_once: true

- name: Protect against automatic restarts
  hosts: nokv_nodes:nokv_compute
  gather_facts: false
  become: true
  tasks:
    - name: Configure needrestart
      ansible.builtin.import_tasks: tasks/needrestart.yml

- name: Create the cluster, and renew the certificates of its nodes
  hosts: nokv_nodes
  gather_facts: false
  become: true
  any_errors_fatal: true
  tasks:
    - name: Report that the nodes remain as they are
      ansible.builtin.debug:
        msg: A node is down, so this run changes only the mounts and caches of this machine.
      when: _skips_nodes
    - name: Skip the nodes
      ansible.builtin.meta: end_play
      when: _skips_nodes
    - name: Start a restored cluster
      ansible.builtin.include_tasks: tasks/restored.yml
      when: nokv_restored is defined
    - name: Prepare new nodes
      ansible.builtin.include_tasks: tasks/create.yml
      when: not _here.has_started
    - name: Provide the certificate
      ansible.builtin.import_tasks: tasks/node_certificate.yml
    - name: Enable the service, and start new nodes
      ansible.builtin.systemd_service:
        name: nokv
        enabled: true
        state: "{{ omit if _here.has_started else 'started' }}"
    - name: Change the members
      ansible.builtin.include_tasks: tasks/members.yml
      when: _adds_nodes
    - name: Wait for new nodes
      ansible.builtin.include_tasks: tasks/health.yml
      when: not _here.has_started

# This precedes the upgrade, so that certificates are also renewed if the cluster is not healthy.
- name: Renew the certificates of the compute nodes
  hosts: nokv_compute
  gather_facts: false
  become: true
  tasks:
    - name: Survey the machine
      ansible.builtin.command:
        cmd: "{{ _python }} -I - {{ inventory_hostname }} {{ _client_tls.ca }}"
        stdin: "{{ lookup('file', 'survey.py') }}"
      register: _survey
      changed_when: false
    - name: Provide the certificate
      ansible.builtin.import_tasks: tasks/certificate.yml
      vars:
        _holder: [client, "{{ nokv_client | default(inventory_hostname) }}"]
        _tls: "{{ _client_tls }}"
        _owner: root
    - name: Provide the certificates of the shared caches
      ansible.builtin.include_tasks: tasks/cache_certificates.yml
      when: _caches | length > 0

- name: Update one node at a time
  hosts: nokv_nodes
  gather_facts: false
  become: true
  serial: 1
  any_errors_fatal: true
  tasks:
    - name: Update the node
      ansible.builtin.include_tasks: tasks/update.yml
      when: not _skips_nodes and inventory_hostname in _nodes | selectattr('has_started') | map(attribute='name')

- name: Set up the compute nodes
  hosts: nokv_compute
  gather_facts: false
  become: true
  tasks:
    - name: Install the wheel
      ansible.builtin.include_tasks: tasks/install.yml
      when: not (_is_installed or _is_node)
    - name: Write the environment
      ansible.builtin.import_tasks: tasks/environment.yml
    - name: Set up the shared cache
      ansible.builtin.include_tasks: tasks/cache.yml
      when: nokv_cache is defined
    - name: Set up the mounts
      ansible.builtin.import_tasks: tasks/mounts.yml
