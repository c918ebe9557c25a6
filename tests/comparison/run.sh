#!/usr/bin/env bash
# Compares Mesarch with Nomad and Swarm on this machine. Needs root on Debian, and micromamba. `--help` lists the options.
set -euo pipefail

here=$(realpath "$(dirname "$0")")
tools=$(realpath --canonicalize-missing "$here/../../target/comparison-tools")
export PYTHONDONTWRITEBYTECODE=1 PATH=$tools/nomad/bin:$PATH:/usr/sbin

# Invalid options and `--help` must install nothing.
if ! python3 "$here/options.py" "$@"; then exit 2; fi
if [[ " $* " =~ \ (-h|--help)\  ]]; then exit 0; fi
if ((EUID != 0)); then
  echo "the comparison needs root for namespaces and Docker" >&2
  exit 2
fi

source "$here/../third-party/apt.sh"
apt_install busybox-static docker.io docker-registry iproute2 nftables python3-venv skopeo
bash "$here/../third-party/soak.sh" "$tools/python"
bash "$here/../third-party/nomad.sh" "$tools/nomad"

# /tmp may be in memory, where the logs of Raft would be synced for free.
work=$(mktemp --directory /var/tmp/comparison.XXXXXX)
clean_up() {
  # The kernel ends all processes of the namespaces with the first one, and `unshare` ends after that.
  for job in $(jobs -pr); do kill -KILL "$(tr -d ' ' <"/proc/$job/task/$job/children")" || true; done
  wait
  rm -rf "$work"
  # The control groups of the machines have the name of the folder.
  find /sys/fs/cgroup -ignore_readdir_race -depth -type d -path "*/${work##*/}*" -delete
}
trap clean_up EXIT
chmod 755 "$work"

WORK=$work unshare --net --mount --pid --fork --kill-child --mount-proc "$tools/python/bin/python" "$here/compare.py" "$@" &
wait $!
