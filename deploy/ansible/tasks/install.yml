- name: Send the dependencies
  when: nokv_dependencies is defined
  block:
    - name: Pack the dependencies, because copying each one is slow
      ansible.builtin.shell: archive=$(mktemp --suffix .tar) && tar -chf "$archive" -C {{ _dependencies | quote }} . && echo "$archive"
      delegate_to: localhost
      become: false
      run_once: true
      register: _archive
      changed_when: false
    - name: Copy the dependencies
      ansible.builtin.copy:
        src: "{{ _archive.stdout }}"
        dest: /opt/nokv-dependencies.tar
        mode: "644"
  always:
    - name: Remove the archive
      ansible.builtin.file:
        path: "{{ _archive.stdout }}"
        state: absent
      delegate_to: localhost
      become: false
      run_once: true

- name: Copy the wheel
  ansible.builtin.copy:
    src: "{{ _wheel }}"
    dest: /opt/{{ _wheel | basename }}
    mode: "644"

- name: Install the wheel
  ansible.builtin.shell: |
    set -e
    umask 022
    work=$(mktemp -d)
    trap 'rm -r "$work"' EXIT
    cd "$work"
    wheel={{ _wheel | basename | quote }}
    mv "/opt/$wheel" .
    {% if nokv_dependencies is defined %}
    mkdir wheels
    tar --no-same-owner -xf /opt/nokv-dependencies.tar -C wheels
    rm /opt/nokv-dependencies.tar
    export PIP_NO_INDEX=1 PIP_FIND_LINKS=wheels
    {% endif %}
    package="./$wheel[{{ 'server,mount' if _is_node else 'mount' }}]"
    is_recent() { "$@" -c 'import sys; sys.exit(sys.version_info < (3, 14))'; }
    if [ -e /opt/nokv/bin/pip ] && ! is_recent /opt/nokv/bin/python && is_recent {{ _python }}; then
      # The installation must not fail after the switch. Running programs keep the old packages.
      {{ _python }} -m venv trial
      trial/bin/pip install --quiet "$package"
      rm /opt/nokv/bin/python* /opt/nokv/bin/pip*
    fi
    [ -e /opt/nokv/bin/pip ] || {{ _python }} -m venv /opt/nokv
    rm -f /opt/nokv/wheel.sha256
    /opt/nokv/bin/pip install --quiet "$package"
    {% if _here.version == (_wheel | basename).split('-')[1] %}
    /opt/nokv/bin/pip install --quiet --force-reinstall --no-deps "./$wheel"
    {% endif %}
    ln -sf {{ _nokv }} /usr/local/bin/
    ln -sf /opt/nokv/bin/mount.fuse.nokv /opt/nokv/bin/umount.fuse.nokv /sbin/
    sync --file-system /opt/nokv
    echo {{ _wheel_file.stat.checksum }} > /opt/nokv/wheel.sha256
  changed_when: true
