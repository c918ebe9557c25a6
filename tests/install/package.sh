#!/usr/bin/env bash
# Checks the packages with lintian. Then boots Debian in a virtual machine with control groups of version 2, and runs
# `package_inside.sh` there.
#
#   package.sh ROOT DIST     ROOT is from debian.sh, DIST from `cargo xtask dist`
source "$(dirname "$0")/functions.sh"

root=$(realpath "$1")
dist=$(realpath "$2")
lintian --fail-on error "$dist"/*.deb
# A single function of a new dependency can raise the version of glibc that the programs need.
glibc=$(grep --only-matching --perl-regexp 'with glibc \K[0-9.]+' "$repository/ops/docs/how-to/install.md")
dpkg-deb --field "$dist"/mesarch_*.deb Depends | grep --fixed-strings "libc6 (>= $glibc)"
work=$(mktemp --directory)
trap 'rm -rf "$work"' EXIT
cd "$work"
cp -a "$root" root
dpkg-deb --extract root/var/cache/apt/archives/linux-image-[0-9]*.deb kernel

# Emulation is slow, so these packages are not compressed. The second one has a higher version.
dpkg-deb --raw-extract "$dist"/mesarch_*.deb package
dpkg-deb -Znone --build package root/root/old.deb
sed -i 's/^Version: .*/&+next/' package/DEBIAN/control
dpkg-deb -Znone --build package root/root/new.deb

# The program names its commit. The notices cover crates under the MPL, and the C library inside a crate.
prints '(commit .*)' package/usr/bin/mesarch --version
for text in '^- tokio ' '^- imbl ' 'Mozilla Public License Version 2.0' 'Microsoft Corporation, Daan Leijen'; do
  grep --max-count=1 "$text" package/usr/share/doc/mesarch/third-party/crates.txt
done

# Other packages are installed outside of the emulation, where they must not start their daemons. Docker recommends AppArmor.
printf '#!/bin/sh\nexit 101\n' | install /dev/stdin root/usr/sbin/policy-rc.d
blocks <"$repository/ops/docs/how-to/install.md" | install -D -m 644 /dev/stdin root/etc/docker/daemon.json
DEBIAN_FRONTEND=noninteractive chroot root apt-get -qq install --yes ca-certificates curl kmod docker.io apparmor >/dev/null
rm root/usr/sbin/policy-rc.d
cp -a kernel/lib/modules root/usr/lib/
chroot root depmod "$(ls kernel/lib/modules)"

dpkg-deb --extract root/var/cache/apt/archives/busybox-static_*.deb busybox
mkdir root/root/tests
cp -r "$repository"/tests/{lab,install} root/root/tests/
cp -r "$repository/tests/install/shop" root/root/
cp busybox/bin/busybox root/root/shop/
blocks <"$repository/ops/docs/how-to/runbook.md" >root/root/restore.sh
echo vm >root/etc/hostname
printf '[Match]\nName=en*\n[Network]\nAddress=10.0.2.15/24\n' >root/etc/systemd/network/lan.network
chroot root systemctl --quiet enable systemd-networkd
cat >root/etc/systemd/system/check.service <<'EOF'
[Unit]
After=multi-user.target
SuccessAction=reboot
FailureAction=poweroff

[Service]
ExecStart=bash /root/tests/install/package_inside.sh
User=root
StandardOutput=file:/dev/console
EOF
ln -s ../check.service root/etc/systemd/system/multi-user.target.wants/
mkfs.ext4 -q -d root disk 3G

# Software emulation works on every machine.
timeout 2400 qemu-system-x86_64 -machine accel=tcg -cpu max -smp 2 -m 2048 -nographic -nic user,model=virtio,restrict=on \
  -drive file=disk,format=raw,if=none,id=disk,cache=unsafe -device nvme,drive=disk,serial=disk -kernel kernel/boot/vmlinuz-* \
  -append 'root=/dev/nvme0n1 rootwait rw console=ttyS0 quiet systemd.getty_auto=no' </dev/null | tee console
grep -q ^PASSED console
