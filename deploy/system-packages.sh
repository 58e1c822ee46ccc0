#!/bin/sh
# Make sure that the machine has what a make target needs, and print the Python to use.
#
#   system-packages.sh build     Python >= 3.14 that can make virtual environments
#   system-packages.sh bench     that, and strace, which counts syncs
#   system-packages.sh fuse      that Python, and what builds pyfuse3
#   system-packages.sh programs  that Python, and the programs that the tests run on a mount
#   system-packages.sh agents    that Python, npm, and the programs that the tests of coding agents run
#   system-packages.sh console   that Python, Chromium with a font, git, and npm, which fetches axe-core
#   system-packages.sh docker    that Python, and a Docker engine that is not started
#   system-packages.sh hosts     that Python, and what builds and reaches Debian machines for tests
#   system-packages.sh nginx     that Python, and an nginx with njs that is not started, for shared caches
#   system-packages.sh promtool  that Python, and promtool, which tests the alerts
#   system-packages.sh qemu      that Python, QEMU, and the keys that sign Debian's kernel
#   system-packages.sh spark     that Python, Java, and Maven, which fetches Spark's client for S3
#
# As root on Debian or Ubuntu, what is missing is installed with apt-get. Elsewhere it is named; only
# missing strace, Docker, nginx, promtool, tools for hosts and programs for tests other than stress-ng are no error.
set -eu

usable() {
    # ensurepip is the part that Debian ships apart, in python3-venv.
    "$1" -c 'import sys, venv, ensurepip; sys.exit(sys.version_info < (3, 14))' 2>/dev/null
}

find_python() {
    # The version of .python-version comes first, because all libraries of the tests support it.
    for name in ${PYTHON:-} python3.14 python3 python3.15; do
        if usable "$name"; then
            # Without links, because pyenv's lead through a home that the tests' users cannot enter.
            "$name" -c 'import os, sys; print(os.path.realpath(sys.executable))'
            return
        fi
    done
    return 1
}

can_install() {
    [ "$(id -u)" = 0 ] && command -v apt-get >/dev/null && [ -e /etc/debian_version ]
}

install() {
    echo "== apt-get install $*" >&2
    DEBIAN_FRONTEND=noninteractive apt-get update -qq -o Acquire::http::Timeout=20 >/dev/null
    DEBIAN_FRONTEND=noninteractive apt-get install -y -qq --no-install-recommends "$@" >/dev/null
}

if ! find_python >/dev/null && can_install; then
    install python3 python3-venv
fi
if ! python=$(find_python); then
    echo "Missing: Python 3.14 or newer with venv. See docs/guides/installation.md#python." >&2
    exit 1
fi

if [ "${1:-build}" = bench ] && ! command -v strace >/dev/null; then
    # Without it the bench still runs, and its table shows no syncs.
    if ! can_install || ! install strace; then
        echo "Missing, so syncs are not counted: strace" >&2
    fi
fi

if [ "${1:-build}" = programs ]; then
    set --
    for program in fio gcc git less make patch rsync sqlite3 vim; do
        command -v $program >/dev/null || set -- "$@" $program
    done
    command -v fusermount3 >/dev/null || set -- "$@" fuse3
    command -v bwrap >/dev/null || set -- "$@" bubblewrap
    if [ $# != 0 ] && { ! can_install || ! install "$@"; }; then
        echo "Missing, so their tests are skipped: $*" >&2
    fi
    # pjdfstest is linked with libacl.
    set --
    command -v gcc >/dev/null || set -- gcc
    command -v stress-ng >/dev/null || set -- "$@" stress-ng
    [ -e /usr/include/sys/acl.h ] || set -- "$@" libacl1-dev
    if [ $# != 0 ] && { ! can_install || ! install "$@"; }; then
        echo "Missing for the POSIX suites (Debian, Ubuntu: apt install $*)" >&2
        exit 1
    fi
fi

if [ "${1:-build}" = qemu ]; then
    set --
    command -v qemu-system-x86_64 >/dev/null || set -- qemu-system-x86
    [ -e /usr/share/keyrings/debian-archive-keyring.gpg ] || set -- "$@" debian-archive-keyring
    if [ $# != 0 ] && { ! can_install || ! install "$@"; }; then
        echo "Missing for the tests on another kernel (Debian, Ubuntu: apt install $*)" >&2
        exit 1
    fi
fi

if [ "${1:-build}" = hosts ]; then
    set --
    for pair in curl debootstrap git openssl ip:iproute2 ssh:openssh-client; do
        command -v "${pair%:*}" >/dev/null || set -- "$@" "${pair#*:}"
    done
    [ -e /usr/share/keyrings/debian-archive-keyring.gpg ] || set -- "$@" debian-archive-keyring
    if [ $# != 0 ] && { ! can_install || ! install "$@"; }; then
        echo "Missing, so no machines are booted: $*" >&2
    fi
fi

if [ "${1:-build}" = agents ]; then
    set --
    for pair in git npm tmux bwrap:bubblewrap fusermount3:fuse3 ip:iproute2; do
        command -v "${pair%:*}" >/dev/null || set -- "$@" "${pair#*:}"
    done
    if [ $# != 0 ] && { ! can_install || ! install "$@"; }; then
        echo "Missing for the tests of coding agents (Debian, Ubuntu: apt install $*)" >&2
        exit 1
    fi
fi

if [ "${1:-build}" = console ]; then
    set --
    command -v chromium >/dev/null || set -- chromium fonts-liberation
    for program in git npm; do
        command -v $program >/dev/null || set -- "$@" $program
    done
    if [ $# != 0 ] && { ! can_install || ! install "$@"; }; then
        echo "Missing for the tests of the console (Debian: apt install $*)" >&2
        exit 1
    fi
fi

if [ "${1:-build}" = spark ] && ! { command -v java && command -v mvn; } >/dev/null; then
    set -- default-jre-headless maven
    if ! can_install || ! install "$@"; then
        echo "Missing for the tests with Spark (Debian, Ubuntu: apt install $*)" >&2
        exit 1
    fi
fi

install_stopped() {
    # Packages start their services only if this file allows it (invoke-rc.d(8)).
    policy=/usr/sbin/policy-rc.d
    if [ ! -e $policy ]; then
        printf '#!/bin/sh\nexit 101\n' >$policy
        chmod +x $policy
        trap 'rm -f $policy' EXIT
    fi
    install "$@" || return 1
    if command -v systemctl >/dev/null; then
        systemctl disable --quiet $units 2>/dev/null || true
    fi
}

if [ "${1:-build}" = docker ] && ! command -v dockerd >/dev/null; then
    units="docker.service docker.socket containerd.service"
    if ! can_install || ! install_stopped docker.io iproute2; then
        echo "Missing, so no containers are tested: docker.io" >&2
    fi
fi

if [ "${1:-build}" = promtool ] && ! command -v promtool >/dev/null; then
    units=prometheus.service
    if ! can_install || ! install_stopped prometheus; then
        echo "Missing, so the alerts are not tested: promtool" >&2
    fi
fi

if [ "${1:-build}" = nginx ] && [ ! -e /usr/lib/nginx/modules/ngx_http_js_module.so ]; then
    units=nginx.service
    if ! can_install || ! install_stopped nginx libnginx-mod-http-js; then
        echo "Missing, so shared caches are not tested: nginx libnginx-mod-http-js" >&2
    fi
fi

can_build_pyfuse3() {
    headers=$("$python" -c 'import sysconfig; print(sysconfig.get_path("include"))')
    command -v gcc >/dev/null && [ -e "$headers/Python.h" ] && pkg-config --exists fuse3 2>/dev/null
}

if [ "${1:-build}" = fuse ] && ! can_build_pyfuse3; then
    set -- gcc libc6-dev libfuse3-dev pkg-config python3-dev
    if ! can_install || ! install "$@" || ! can_build_pyfuse3; then
        echo "Missing, so pyfuse3 is not built (Debian, Ubuntu: apt install $*)" >&2
        exit 1
    fi
fi

echo "$python"
