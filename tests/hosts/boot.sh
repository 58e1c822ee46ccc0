#!/bin/sh
# Run one machine until it is off: boot.sh IMAGE FOLDER. machines.py gives it new namespaces.
set -eu
image=$1
cd "$2"

# systemd-nspawn keeps its state in /run, and must see only this machine's cgroup.
mount -t tmpfs none /run
mount -t sysfs none /sys
mount -t cgroup2 none /sys/fs/cgroup
mknod -m 666 /run/fuse c 10 229
mkdir -p root work
mount -t overlay none -o "lowerdir=$image,upperdir=disk,workdir=work" root

# The image's own program, so that the real machine needs no systemd.
libraries=$image/usr/lib/$(uname -m)-linux-gnu
exec "$libraries"/ld-linux-*.so.? --library-path "$libraries:$libraries/systemd" \
    "$image/usr/bin/systemd-nspawn" --boot --directory=root --machine="${PWD##*/}" \
    --network-bridge=bridge0 --bind=/run/fuse:/dev/fuse --console=read-only \
    --keep-unit --register=no --link-journal=no --resolv-conf=off --timezone=off
