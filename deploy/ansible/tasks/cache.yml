- name: Require nginx
  ansible.builtin.shell: |
    module=nginx/modules/ngx_http_js_module.so
    test -e /usr/sbin/nginx && test -e /usr/lib/$module -o -e /usr/lib64/$module ||
      { echo "A shared cache needs nginx with njs: see docs/guides/shared-cache.md" >&2; exit 1; }
  changed_when: false

- name: Create the user of the cache
  ansible.builtin.user:
    name: nokv-cache
    system: true
    create_home: false
    shell: /usr/sbin/nologin

- name: Create the folders of the cache
  ansible.builtin.shell: |
    set -e
    umask 022
    folder={{ nokv_cache.dir | quote }}/nokv-shared
    [ -d "$folder" ] || { install -d -m 700 -o nokv-cache "$folder"; echo changed; }
  register: _folder
  changed_when: _folder.stdout == 'changed'

- name: Copy the certificate of the cache, which needs no restart
  ansible.builtin.copy:
    src: "{{ _certs }}/caches/cache-{{ _address }}.{{ item }}"
    dest: /etc/nokv/cache.{{ item }}
    owner: nokv-cache
    mode: "400"
  loop: [key, crt]
  diff: false

- name: Write the unit of the cache
  ansible.builtin.template:
    src: nokv-cache.service.j2
    dest: /etc/systemd/system/nokv-cache.service
    mode: "644"

- name: Start the cache, or restart it if its files are newer
  ansible.builtin.shell: |
    set -e
    files="/etc/systemd/system/nokv-cache.service /etc/nokv/environment /opt/nokv/wheel.sha256"
    if ! systemctl is-active --quiet nokv-cache || [ -n "$(find $files -newer /run/nokv-cache)" ]; then
      systemctl daemon-reload
      systemctl enable --quiet nokv-cache
      systemctl restart nokv-cache
      echo changed
    fi
  register: _started
  changed_when: _started.stdout == 'changed'

- name: Wait for the cache
  ansible.builtin.wait_for:
    host: "{{ _address }}"
    port: 7401
    timeout: 90
    msg: "The cache has not started. See: journalctl -u nokv-cache"
