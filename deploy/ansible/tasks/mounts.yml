- name: Write the unit
  ansible.builtin.import_tasks: unit.yml
  vars:
    _unit: nokv-mount@.service
    _action: mount-unit

- name: Correct the order at boot and shutdown, for all lines of NoKV in fstab
  ansible.builtin.replace:
    path: /etc/fstab
    regexp: '^([ \t]*[^#\s]\S*[ \t]+\S+[ \t]+(?:fuse\.)?nokv[ \t]+(?!\S*{{ item }})\S+)'
    replace: '\1,{{ item }}'
  loop: "{{ _fstab_order }}"
  when: _here.fstab | length > 0
  diff: false # Other lines may have passwords.

- name: Let systemd read the unit and fstab
  ansible.builtin.systemd_service:
    daemon_reload: true

- name: Reload the mounts that have an earlier installation or certificate
  ansible.builtin.command:
    cmd: /opt/nokv/bin/python -I - {{ _client_tls.cert }}
    stdin: "{{ lookup('file', 'reload.py') }}"
  register: _reloads
  changed_when: _reloads.rc == 0 and (_reloads.stdout | from_json).reloaded | length > 0

- name: Set up each mount
  ansible.builtin.include_tasks: mount.yml
  loop: "{{ _mounts }}"
  vars:
    _in_fstab: "{{ item.fstab | default(item.path in _here.fstab) | bool }}"
    _options: "{{ ['subdir=' ~ item.subdir | default('/')] + item.get('options', '').split(',') | select | list }}"
    _escaped: "{{ item.path[1:] | replace('-', _dash) | replace('/', '-') }}"
    _dash: '\x2d'

- name: List the mounts that keep their old version until they are mounted again
  ansible.builtin.debug:
    msg:
      not_reloaded: "{{ (_reloads.stdout | from_json).refused }}"
  when: (_reloads.stdout | from_json).refused | length > 0

- name: List the top of each mount
  ansible.builtin.command: timeout --signal KILL 60 find {{ item.path }}/ -mindepth 1 -maxdepth 1 -quit
  loop: "{{ _mounts }}"
  register: _listings
  changed_when: false
  failed_when: false

- name: Require that the mounts work, which they do not after a crash or a restore, or with a revoked certificate
  ansible.builtin.fail:
    msg: >-
      {{ item.item.path }} does not work: {{ item.stderr or 'no answer' }}. See nokv doctor on this machine.
      After a restore, run nokv umount {{ item.item.path }}, and repeat this run.
  loop: "{{ _listings.results | selectattr('rc') }}"
  loop_control:
    label: "{{ item.item.path }}"
