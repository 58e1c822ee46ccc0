# While a CA is replaced, the files hold several. The first one in the operator's file signs.
- name: Refuse a machine that trusts another CA
  ansible.builtin.fail:
    msg: "{{ _tls.ca }} on {{ inventory_hostname }} lacks the CA of {{ _certs }}. Name the right folder in nokv_certs."
  when: _here.ca != '' and lookup('file', _certs ~ '/ca.crt').split('-----')[2] not in _here.ca

- name: Create the certificate on this machine, unless it lasts for 60 more days
  ansible.builtin.shell:
    chdir: "{{ _certs }}"
    cmd: |
      set -e
      name={{ _holder | join('-') | quote }}
      if [ -e "$name.key" ] && openssl x509 -in "$name.crt" -checkend {{ 60 * 86400 }} > /dev/null; then exit; fi
      new=$(mktemp -d .new.XXXXXX)
      trap 'rm -r "$new"' EXIT
      ln -s ../ca.crt ../ca.key "$new"
      nokv certs {{ _holder | map('quote') | join(' ') }} --dir "$new" > /dev/null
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
