#!/bin/busybox sh
# The first process in the virtual machine of boot.sh. It runs /command on the files of the host,
# and writes the exit status to the second serial port.
set -e
/bin/busybox --install -s /bin
mkdir -p /host /memory /new
depmod
modprobe -a virtio_pci 9pnet_virtio 9p overlay fuse
mount -t 9p -o ro,trans=virtio,cache=loose,msize=262144 host /host
mount -t tmpfs memory /memory
mkdir /memory/upper /memory/work
mount -t overlay -o lowerdir=/host,upperdir=/memory/upper,workdir=/memory/work root /new
mount -t proc proc /new/proc
mount -t sysfs sys /new/sys
mount -t fusectl fusectl /new/sys/fs/fuse/connections
mount -t devtmpfs dev /new/dev
mkdir /new/dev/shm
mount -t tmpfs shm /new/dev/shm
mount -t tmpfs run /new/run
chmod 666 /new/dev/fuse
ip link set lo up
cp /bin/busybox /command /new/run
echo "== Linux $(uname -r)"
exec switch_root /new /bin/bash -c '
    mapfile -d "" command </run/command
    env TMPDIR=/run env "${command[@]}"
    printf $? >/dev/ttyS1
    /run/busybox poweroff -f'
