#!/usr/bin/env bash
# Boots new machines with systemd in containers, runs a command in their network, and removes them.
#
#   machines.sh ROOT NAME=NUMBER... -- COMMAND...     ROOT is from debian.sh; the address of a machine is 10.0.0.NUMBER
#
# The command reaches the machines with `ssh NAME`. They cannot create control groups for tasks.
set -euo pipefail

# The kernel ends all processes of these namespaces and removes their mounts when the first process ends.
if [[ $$ != 1 ]]; then
  work=$(mktemp --directory)
  # Each systemd needs a control group of its own.
  groups=$(awk -v name="${work##*/}" '$3 == "cgroup2" || $4 ~ /name=systemd/ { print $2 "/" name }' /proc/mounts)
  export work groups
  # shellcheck disable=SC2086 # Each word is a folder.
  trap 'rm -rf "$work"; find $groups -depth -type d -delete' EXIT
  unshare --net --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
  exit
fi

root=$(realpath "$1")
shift
machines=()
while [[ $1 != -- ]]; do
  machines+=("$1")
  shift
done
shift

mount -t tmpfs run /run
ip link set lo up
ip link add lan up type bridge
ip address add 10.0.0.254/24 dev lan
{
  echo 127.0.0.1 localhost
  for machine in "${machines[@]}"; do echo "10.0.0.${machine#*=} ${machine%=*}"; done
} >"$work/hosts"
mount --bind "$work/hosts" /etc/hosts

boot() {
  local name=$1 number=$2 folder=$work/$1
  mkdir -p "$folder"/{upper,work,root}
  mount -t overlay overlay -o "lowerdir=$root,upperdir=$folder/upper,workdir=$folder/work" "$folder/root"
  echo "$name" >"$folder/root/etc/hostname"
  cp "$work/hosts" "$folder/root/etc/hosts"
  ip netns add "$name"
  ip link add "to-$name" master lan up type veth peer name eth0 netns "$name"
  ip -n "$name" address add "10.0.0.$number/24" dev eth0
  ip -n "$name" link set lo up
  ip -n "$name" link set eth0 up
  ip -n "$name" route add default via 10.0.0.254
  (
    for group in $groups; do
      mkdir -p "$group/$name"
      echo 0 >"$group/$name/cgroup.procs"
    done
    exec systemd-nspawn --quiet --boot --register=no --keep-unit --resolv-conf=off --link-journal=no --console=read-only \
      --machine="$name" --directory="$folder/root" --network-namespace-path="/run/netns/$name"
  ) </dev/null >"$folder/console" 2>&1 &
}

for machine in "${machines[@]}"; do boot "${machine%=*}" "${machine#*=}"; done
# The command gets the key of the machines, and the files of this machine stay as they are.
mkdir -p /run/bin
cat >/run/bin/ssh <<EOF
#!/bin/sh
exec /usr/bin/ssh -F "$root/root/.ssh/config" -i "$root/root/.ssh/id_ed25519" -o UserKnownHostsFile=/run/known_hosts -l root "\$@"
EOF
chmod +x /run/bin/ssh
PATH=/run/bin:$PATH
for machine in "${machines[@]}"; do
  ssh -n -o ConnectionAttempts=60 "${machine%=*}" true || {
    cat "$work/${machine%=*}/console"
    exit 1
  }
done
"$@"
exit
