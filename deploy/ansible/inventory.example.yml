# Copy this file and edit it. docs/guides/operations/ansible.md lists further variables.
all:
  vars:
    nokv_wheel: nokv-0.6.0-py3-none-any.whl
    nokv_store: s3://bucket/prefix
    nokv_environment: # Encrypt the values with `ansible-vault encrypt_string`.
      AWS_ACCESS_KEY_ID: replace-me
      AWS_SECRET_ACCESS_KEY: replace-me
    nokv_settings:
      http: {public: true} # for Prometheus
    nokv_mounts:
      - {path: /mnt/ai, subdir: /runs}

nokv_nodes:
  hosts:
    node1: {ansible_host: 10.0.0.1, nokv_node: 1}
    node2: {ansible_host: 10.0.0.2, nokv_node: 2}
    node3: {ansible_host: 10.0.0.3, nokv_node: 3}

nokv_compute:
  hosts:
    gpu[001:100]:
