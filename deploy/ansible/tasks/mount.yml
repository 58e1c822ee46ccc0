- name: Update the line in fstab for {{ item.path }}
  ansible.builtin.lineinfile:
    path: /etc/fstab
    regexp: '^\s*[^#\s]\S*\s+{{ item.path | regex_escape }}\s+(fuse\.)?nokv\s'
    line: "{{ _cluster }} {{ item.path }} fuse.nokv {{ (_options + ['nofail'] + _fstab_order) | join(',') }} 0 0"
    state: "{{ 'present' if _in_fstab else 'absent' }}"
  when: _in_fstab or item.path in _here.fstab
  diff: false

- name: Write the options of the service for {{ item.path }}
  ansible.builtin.blockinfile:
    path: /etc/systemd/system/nokv-mount@{{ _escaped }}.service.d/options.conf
    create: true
    mode: "644"
    block: |
      [Service]
      ExecStart=
      ExecStart=/usr/bin/env nokv mount %f --{{ _options | join(' --') }}
  when: not _in_fstab

- name: Choose between the service and fstab for {{ item.path }}
  ansible.builtin.systemd_service:
    name: nokv-mount@{{ _escaped }}.service
    enabled: "{{ not _in_fstab }}"
    daemon_reload: true

- name: Mount {{ item.path }}
  ansible.builtin.shell: |
    set -e
    umask 022
    unit={{ (_escaped ~ '.mount' if _in_fstab else 'nokv-mount@' ~ _escaped ~ '.service') | quote }}
    if findmnt --types fuse.nokv --mountpoint {{ item.path }} > /dev/null; then exit; fi
    mkdir -p {{ item.path }}
    chattr +i {{ item.path }} || true # Not all filesystems can refuse writes while nothing is mounted.
    nokv() { {{ _with_environment }} {{ _nokv }} "$@"; }
    subdir={{ item.subdir | default('/') }}
    if ! nokv stat "$subdir" 2> /dev/null; then
      nokv mkdir --parents "$(dirname "$subdir")"
      nokv workspace create "$subdir" || nokv stat "$subdir" # Another machine may be first.
    fi
    systemctl start "$unit" || { journalctl --unit "$unit" --lines 10 --output cat >&2; exit 1; }
  when: item.path not in _here.mounted
  changed_when: true
