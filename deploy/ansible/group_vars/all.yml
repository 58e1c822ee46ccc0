# Defaults, and values that follow from the inventory. Set nothing here.

# Otherwise Ansible writes the arguments of tasks to files, including the admin secret.
ansible_pipelining: true

_nokv: /opt/nokv/bin/nokv
_config: --config /etc/nokv/node.toml
_with_environment: systemd-run --quiet --wait --pipe --collect --property EnvironmentFile=/etc/nokv/environment
_python: "{{ nokv_python | default('python3') }}"
_force: "{{ nokv_force | default(false) | bool }}"
_lost: "{{ nokv_replace | default('') | string | regex_findall('[0-9]+') | map('int') }}"
_adds_nodes: "{{ nokv_replace is defined or nokv_restored is defined }}"

_wheel: "{{ [inventory_dir, nokv_wheel | expanduser] | path_join }}"
_dependencies: "{{ [inventory_dir, nokv_dependencies | expanduser] | path_join }}"
_certs: "{{ [inventory_dir, nokv_certs | default('certs') | expanduser] | path_join }}"
_is_installed: "{{ _here.wheel == _wheel_file.stat.checksum }}"

_is_node: "{{ 'nokv_nodes' in group_names }}"
_is_compute: "{{ 'nokv_compute' in group_names }}"
_address: "{{ nokv_address | default(ansible_host) | default(inventory_hostname) }}"
_default_settings:
  data_dir: /var/lib/nokv/data
  peer: {listen: "{{ _address }}:7201"}
  rpc: {listen: "{{ _address }}:7101"}
  http: {listen: "127.0.0.1:7301"}
  tls:
    ca: /etc/nokv/ca.crt
    cert: /etc/nokv/node-{{ nokv_node }}.crt
    key: /etc/nokv/node-{{ nokv_node }}.key
  disk: {reserve_bytes: 1073741824}
  logging: {format: json, level: info}
  backup: {every_ms: 1d, keep_ms: 30d, to: bucket}
_settings: "{{ _default_settings | combine(nokv_settings | default({}), recursive=true) }}"
_peer: "{{ _settings.peer.advertise | default(_settings.peer.listen) }}"
_rpc: "{{ _settings.rpc.advertise | default(_settings.rpc.listen) }}"
_cluster: "{{ groups.nokv_nodes | map('extract', hostvars, '_rpc') | join(',') }}"
_number: "{{ nokv_node | int }}"
_numbers: "{{ groups.nokv_nodes | map('extract', hostvars, '_number') }}"

_client_tls: {ca: /etc/nokv/ca.crt, cert: /etc/nokv/client.crt, key: /etc/nokv/client.key}
_fstab_order:
  - _netdev
  - x-systemd.before=remote-fs.target
  - x-systemd.after=nokv.service
  - x-systemd.after=network-online.target # systemd ignores _netdev for a write-back mount that 0.4.0 has started.
_caches: "{{ groups.nokv_compute | default([]) | map('extract', hostvars) | selectattr('nokv_cache', 'defined') | map(attribute='_address') }}"
_mounts: "{{ nokv_mounts | default([]) }}"

# The answers of files/survey.py at the start of the run: of all nodes that answer, and of this machine.
_answered: "{{ _node_surveys.results | selectattr('rc', 'defined') | rejectattr('rc') }}"
_nodes: "{{ _answered | map(attribute='stdout') | map('from_json') }}"
_here: "{{ _survey.stdout | from_json if _survey is defined else _nodes | selectattr('name', '==', inventory_hostname) | first }}"
_initialised: "{{ _nodes | selectattr('cluster') | sort(attribute='node') }}"
_first: "{{ (_initialised + _nodes)[0].name }}"

# The answer of `nokv member list`, and the machines that must still become voters.
_members: "{{ _member_list.stdout_lines | default([]) | map('from_json') }}"
_joining: >-
  {{ groups.nokv_nodes | map('extract', hostvars) | rejectattr('_number', 'in', _members | selectattr('voter') | map(attribute='node'))
  | sort(attribute='_number') | map(attribute='inventory_hostname') if _adds_nodes else [] }}

# The last answer of `nokv status`, whose exit code only shows that a majority is ready.
_rows: "{{ _status.stdout.splitlines() | map('from_json') }}"
_is_healthy: >-
  {{ _status.rc == 0 and _rows | map(attribute='ready') is all and _rows | map(attribute='lacks_space') is not any
  and _numbers is subset(_rows | map(attribute='node')) }}
