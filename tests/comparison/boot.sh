# shellcheck shell=bash
# The first process of a machine. Its arguments start the machine's program, and the current folder is its disk.
source "$(dirname "$0")/../lab/lab.sh"

export work=$PWD
hostname "$NAME"
mount -t tmpfs docker /etc/docker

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
  spawn_engine docker "$NAME" --host=unix:///run/docker.sock
  # Nomad would look for a missing engine only every 30 s.
  timeout 2m sh -c 'until docker version >/dev/null 2>&1; do sleep 0.2; done'
fi
# The machine stays on while any of its servers runs.
"$@" || true
wait
