#!/usr/bin/env bash
# Runs SCRIPT in a small virtual machine whose kernel has control groups of version 2, and prints what the machine prints.
#
#   run.sh FOLDER PROGRAM SCRIPT     FOLDER is empty, PROGRAM is the mesarch binary
set -euo pipefail

folder=$1 program=$2 script=$(realpath "$3") here=$(dirname "$(realpath "$0")")
cd "$folder"

install_packages() {
  local programs=(qemu-system-x86_64 runc skopeo busybox cpio)
  if (($(command -v "${programs[@]}" | wc -l) < ${#programs[@]})); then
    DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300 install -y --no-install-recommends \
      qemu-system-x86 runc skopeo busybox-static cpio
  fi
  # The name of the package with the kernel contains its version.
  apt-get download "$(apt-cache depends linux-image-cloud-amd64 | awk '/Depends/ { print $2; exit }')"
}
install_packages >install.log 2>&1 || { apt-get -q update && install_packages; } >>install.log 2>&1 || {
  cat install.log >&2
  exit 1
}
dpkg-deb --extract linux-image-*.deb kernel

# The root file system: these programs with their libraries, and busybox for everything else.
mkdir -p root/{bin,proc,sys,dev,tmp,data,root,images,etc/containers,usr/share/containers,var/tmp}
cp /bin/busybox root/bin/
ln -s busybox root/bin/sh
cp "$program" root/bin/mesarch
strip root/bin/mesarch
cp "$(command -v runc)" "$(command -v skopeo)" /bin/tar /bin/rm root/bin/
for file in root/bin/*; do ldd "$file" 2>/dev/null | grep -o '/[^ ]*' || true; done | sort -u | while read -r library; do
  install -D "$library" "root$library"
done
cp /etc/containers/policy.json root/etc/containers/
cp /usr/share/containers/seccomp.json root/usr/share/containers/
find kernel -name overlay.ko -exec cp {} root/ \;
echo root:x:0:0::/root:/bin/sh >root/etc/passwd
echo 127.0.0.1 localhost >root/etc/hosts

# An image with busybox, in the format of `docker save`.
mkdir -p image/bin
cp /bin/busybox image/bin/
for name in sh cat head tail; do ln -s busybox "image/bin/$name"; done
tar --create --file layer.tar --directory image .
digest=$(sha256sum layer.tar | cut -d' ' -f1)
echo "{\"architecture\":\"amd64\",\"os\":\"linux\",\"config\":{},\"rootfs\":{\"type\":\"layers\",\"diff_ids\":[\"sha256:$digest\"]}}" >config.json
echo '[{"Config":"config.json","RepoTags":["box:latest"],"Layers":["layer.tar"]}]' >manifest.json
tar --create --file root/images/box.tar manifest.json config.json layer.tar

install -m 755 "$here/init.sh" root/init
cp "$script" root/inside.sh
(cd root && find . | cpio --quiet --create --format=newc) >initrd
# Software emulation works on every machine.
timeout 600 qemu-system-x86_64 -machine accel=tcg -cpu max -smp 2 -m 2048 -nographic -no-reboot -nic none \
  -kernel kernel/boot/vmlinuz-* -initrd initrd -append 'console=ttyS0 quiet panic=-1' </dev/null
