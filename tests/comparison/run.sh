#!/usr/bin/env bash
# Compares Mesarch with Nomad and Swarm on this machine. Needs root on Debian, and micromamba. `--help` lists the options.
source "$(dirname "$0")/../lab/lab.sh"
needs soak 1
needs nomad 1

here=$repository/tests/comparison
export PYTHONDONTWRITEBYTECODE=1

# Invalid options and `--help` must install nothing.
if ! python3 "$here/options.py" "$@"; then exit 2; fi
if [[ " $* " =~ \ (-h|--help)\  ]]; then exit 0; fi
if ((EUID != 0)); then
  echo "the comparison needs root for namespaces and Docker" >&2
  exit 2
fi

source "$here/../third-party/apt.sh"
apt_install busybox-static docker.io docker-registry iproute2 nftables python3-venv skopeo

# /tmp may be in memory, where the logs of Raft would be synced for free.
TMPDIR=/var/tmp isolate "$@"
set +x
add_network lan 10.0.0.1/24
start_registry

# The options may have relative paths.
cd "$OLDPWD"
WORK=$work PATH=${third_party[nomad]}/bin:$PATH "${third_party[soak]}/bin/python" "$here/compare.py" "$@"
