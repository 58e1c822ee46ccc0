#!/bin/sh
# Run a command as root on the kernel of Debian 12, Linux 6.1, and exit with its status.
#
#   sh tests/kernels/boot.sh .venv/bin/python -m pytest tests/posix/test_mounting.py
#
# The virtual machine has no network. It sees the files of this machine, and keeps its changes to
# them in memory. The first call downloads the kernel into .venv/kernel.
set -eu

here=$(cd "$(dirname "$0")" && pwd)
kept=$here/../../.venv/kernel
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
trap 'exit 130' INT TERM

debian() {
    # With package lists of its own, because this machine may run another distribution.
    "$@" -qq -o Dir::Etc::SourceList="$work/sources.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State::Lists="$work/lists" -o Dir::State::Status=/dev/null -o Dir::Cache="$work" \
        -o APT::Sandbox::User="$(id -un)"
}

[ -e "$kept/vmlinuz" ] || (
    echo "== downloading Debian's kernel"
    cd "$work"
    mkdir -p lists/partial "$kept/root/bin"
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg]" \
        "${DEBIAN_MIRROR:-http://deb.debian.org/debian} bookworm main" >sources.list
    debian apt-get update
    release=$(debian apt-cache depends linux-image-amd64 | sed -n 's/.*Depends: linux-image-//p')
    debian apt-get download "linux-image-$release" busybox-static
    for package in *.deb; do dpkg-deb --extract "$package" .; done
    cp bin/busybox "$kept/root/bin"
    for module in drivers/virtio net/9p fs/9p fs/fscache fs/netfs fs/fuse fs/overlayfs; do
        cp -r --parents "lib/modules/$release/kernel/$module" "$kept/root"
    done
    cp "boot/vmlinuz-$release" "$kept/vmlinuz"
)

cp -r "$kept/root" "$work"
install "$here/init.sh" "$work/root/init"
printf '%s\0' --chdir="$PWD" PATH="$PATH" HOME=/root LANG=C.UTF-8 TERM=dumb "$@" >"$work/root/command"
(cd "$work/root" && find . | bin/busybox cpio -o -H newc) >"$work/initrd"

# An emulated clock counts instructions, so that no session expires because the host is slow.
processor="-accel tcg -cpu Nehalem -icount shift=0"
[ ! -w /dev/kvm ] || processor="-accel kvm -cpu host"
timeout --foreground 2h qemu-system-x86_64 $processor -m 3G -nodefaults -display none -no-reboot \
    -kernel "$kept/vmlinuz" -initrd "$work/initrd" \
    -append "console=ttyS0 quiet panic=-1 mitigations=off no_timer_check" \
    -virtfs local,path=/,mount_tag=host,security_model=none,readonly=on,multidevs=remap \
    -serial stdio -serial "file:$work/status" </dev/null
status=$(cat "$work/status")
exit "${status:-1}"
