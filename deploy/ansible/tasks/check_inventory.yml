- name: Check the variables
  ansible.builtin.fail:
    msg: "{{ _problem | trim }}"
  when: _problem | default('', true) | trim != ''
  vars:
    _given: "{{ groups.nokv_nodes | map('extract', hostvars) | map(attribute='nokv_node', default=0) | map('int') }}"
    _paths: "{{ _mounts | map(attribute='path', default='') }}"
    _options: "{{ _mounts | map(attribute='options', default='') }}"
    _problem: >-
      {% if ansible_check_mode %}
      The playbook does not support --check, because its steps depend on each other.
      {% elif nokv_wheel is not defined or _wheel is not search('/nokv-\d[^/]*\.whl$') or _wheel is not file %}
      nokv_wheel must be an existing file nokv-VERSION-py3-none-any.whl, got {{ _wheel | default('nothing') }}.
      {% elif nokv_dependencies is defined and _dependencies is not directory %}
      nokv_dependencies must be a folder of wheels, got {{ _dependencies }}.
      {% elif _is_node and nokv_store | default('') | string is not match('(s3|gs|az|local):') %}
      nokv_store must name a store such as s3://bucket/prefix, got {{ nokv_store | default('nothing') }}.
      {% elif _given | min < 1 or _given | unique != _given %}
      Each machine in nokv_nodes needs its own nokv_node of 1 or more, got {{ _given }}.
      {% elif nokv_replace is defined and (nokv_replace | string is not match('[][0-9, ]*[0-9][] ]*$') or _lost | intersect(_given)) %}
      nokv_replace must be the number of the lost node, and its successor needs a new nokv_node, got {{ nokv_replace }}.
      {% elif nokv_restored is defined and nokv_restored | string is not match('[A-Za-z0-9_.-]+$') %}
      nokv_restored must be the id of the cluster that the restore has printed, got {{ nokv_restored }}.
      {% elif nokv_environment | default({}) is not mapping %}
      nokv_environment must map the names of variables to their values.
      {% elif nokv_settings | default({}) is not mapping %}
      nokv_settings must map the sections of node.toml to their settings, got {{ nokv_settings }}.
      {% elif _cluster.split(',') | unique != _cluster.split(',') %}
      Each node needs its own nokv_address, got {{ _cluster }}.
      {% elif _mounts is not iterable or _mounts | reject('mapping') | list
      or _mounts | map('list') | flatten | difference(['path', 'subdir', 'options', 'fstab']) %}
      nokv_mounts must be a list whose entries have only path, subdir, options and fstab, got {{ _mounts }}.
      {% elif _paths | unique != _paths or _paths | reject('match', '(?a)(/\w[\w.-]*)+$') | list %}
      Each of nokv_mounts needs its own absolute path of letters, digits and "_.-", got {{ _paths }}.
      {% elif _mounts | map(attribute='subdir', default='/') | reject('match', '/[\w./-]*$') | list %}
      A subdir in nokv_mounts must be an absolute path of letters, digits and "_.-", got {{ _mounts }}.
      {% elif _options | map('string') | reject('match', '([a-z]\S*)?$') | list %}
      Write the options in nokv_mounts like "read-only,memory=1GiB", got {{ _options }}.
      {% elif nokv_cache is defined and not (_is_compute and nokv_cache.size is defined
      and nokv_cache.dir | default('') is match('(?a)(/\w[\w.-]*)+/?$')) %}
      nokv_cache is for machines in nokv_compute, and needs an absolute dir and a size, got {{ nokv_cache }}.
      {% endif %}

- name: Require nokv[server] and openssl on this machine
  ansible.builtin.shell: nokv certs --help > /dev/null && openssl version
  delegate_to: localhost
  become: false
  run_once: true
  changed_when: false

- name: Identify the wheel
  ansible.builtin.stat:
    path: "{{ _wheel }}"
    follow: true
    checksum_algorithm: sha256
  delegate_to: localhost
  become: false
  run_once: true
  register: _wheel_file
