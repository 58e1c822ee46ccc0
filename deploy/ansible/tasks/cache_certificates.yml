- name: Create the certificates of the caches on this machine, unless they last for 60 more days
  ansible.builtin.shell:
    chdir: "{{ _certs }}"
    cmd: |
      set -e
      name=caches/cache-{{ item | quote }}
      if [ -e "$name.key" ] && openssl x509 -in "$name.crt" -checkend {{ 60 * 86400 }} > /dev/null; then exit; fi
      rm -f "$name.key" "$name.crt"
      nokv certs cache {{ item | quote }} --dir . > /dev/null
      echo changed
  loop: "{{ _caches }}"
  delegate_to: localhost
  become: false
  run_once: true
  register: _created
  changed_when: _created.stdout == 'changed'

- name: Copy the authority of the caches
  ansible.builtin.copy:
    src: "{{ _certs }}/caches/ca.crt"
    dest: /etc/nokv/caches.crt
    mode: "644"
