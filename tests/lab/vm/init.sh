#!/bin/sh
# The first process of the virtual machine.
export PATH=/bin HOME=/root
if [ "$1" != second ]; then
  /bin/busybox --install -s /bin 2>/dev/null
  # Containers cannot change the root directory if it is the kernel's first file system.
  mkdir /new
  mount -t tmpfs root /new
  for name in *; do [ "$name" = new ] || cp -a "$name" /new/; done
  exec /new/bin/busybox switch_root /new /init second
fi
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t devtmpfs dev /dev
mkdir -p /dev/pts
mount -t devpts pts /dev/pts
mount -t cgroup2 cgroup /sys/fs/cgroup
insmod /overlay.ko
ip link set lo up
sh /inside.sh
poweroff -f
