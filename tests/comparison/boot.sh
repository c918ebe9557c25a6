# shellcheck shell=bash
# The first process of a machine. Its arguments are the machine's program, and the current folder is its disk.
set -euo pipefail

hostname "$NAME"
mount -t tmpfs run /run
mount -t tmpfs docker /etc/docker
cat /proc/sys/kernel/random/uuid >/run/boot_id
mount --bind /run/boot_id /proc/sys/kernel/random/boot_id

# New mounts show only the network and the control groups of this machine.
hierarchies=$(grep -E '^\S+ \S+ cgroup2? ' /proc/self/mounts)
umount --recursive /sys/fs/cgroup
mount -t sysfs sys /sys
mount -t tmpfs cgroup /sys/fs/cgroup
while read -r _ folder kind flags _; do
  mkdir -p "$folder"
  mount -t "$kind" -o "$flags" "$kind" "$folder"
  if [[ $kind == cgroup2 ]]; then
    # Only a group without processes can pass controllers on.
    mkdir "$folder/init"
    echo 0 >"$folder/init/cgroup.procs"
  fi
done <<<"$hierarchies"

if $HAS_DOCKER; then
  dockerd --data-root="$PWD/docker" --host=unix:///run/docker.sock --host="unix://$PWD/docker.sock" --insecure-registry="$REGISTRY" &
  # Nomad would look for a missing engine only every 30 s.
  timeout 2m sh -c 'until docker version >/dev/null 2>&1; do sleep 0.2; done'
fi
"$@" &
wait
