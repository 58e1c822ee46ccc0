- name: Write the unit {{ _unit }}
  ansible.builtin.shell: |
    set -e
    umask 022
    cd /etc/systemd/system
    unit=$({{ _nokv }} config {{ _action }})
    if [ "$unit" != "$(cat {{ _unit }})" ]; then
      printf '%s\n' "$unit" > .nokv.new
      sync .nokv.new
      mv .nokv.new {{ _unit }}
      echo changed
    fi
  register: _written
  changed_when: _written.stdout == 'changed'
