# While a CA is replaced, the files hold several. The first one in the operator's file signs.
- name: Refuse a machine that trusts another CA
  ansible.builtin.fail:
    msg: >-
      {{ _tls.ca }} on {{ inventory_hostname }} lacks the CA of {{ _certs }}. Name the right folder in nokv_certs.
      After the restore of a cluster, add -e nokv_restored=ID.
  when: nokv_restored is not defined and _here.ca != '' and lookup('file', _certs ~ '/ca.crt').split('-----')[2] not in _here.ca

- name: Create the certificate on this machine, unless the CA has signed it for 60 more days
  ansible.builtin.shell:
    executable: /bin/bash
    chdir: "{{ _certs }}"
    cmd: |
      set -eo pipefail
      name={{ _holder | join('-') | quote }}
      is_signed() { openssl x509 -in ca.crt | openssl verify -partial_chain -CAfile /dev/stdin "$1"; }
      lasts() { openssl x509 -in "$1" -checkend {{ 60 * 86400 }}; }
      if { [ -e "$name.key" ] && is_signed "$name.crt" && lasts "$name.crt"; } > /dev/null 2>&1; then exit; fi
      new=$(mktemp -d .new.XXXXXX)
      trap 'rm -r "$new"' EXIT
      ln -s ../ca.crt ../ca.key "$new"
      nokv certs {{ _holder | map('quote') | join(' ') }} --dir "$new" > /dev/null
      is_signed "$new/$name.crt" > /dev/null || { echo "ca.key must belong to the first CA in ca.crt" >&2; exit 1; }
      mv "$new/$name.key" "$new/$name.crt" .
      echo changed
  delegate_to: localhost
  become: false
  register: _created
  changed_when: _created.stdout == 'changed'

- name: Create /etc/nokv
  ansible.builtin.file:
    path: /etc/nokv
    state: directory
    mode: "755"
  when: not _here.ca and not _is_node

- name: Copy the certificate
  ansible.builtin.copy:
    src: "{{ _certs }}/{{ item.src }}"
    dest: "{{ item.dest }}"
    owner: "{{ item.owner | default('root') }}"
    mode: "{{ item.mode | default('644') }}"
  loop:
    - {src: "{{ _holder | join('-') }}.key", dest: "{{ _tls.key }}", owner: "{{ _owner }}", mode: "600"}
    - {src: "{{ _holder | join('-') }}.crt", dest: "{{ _tls.cert }}"}
    - {src: ca.crt, dest: "{{ _tls.ca }}"}
  loop_control:
    label: "{{ item.dest }}"
  diff: false
