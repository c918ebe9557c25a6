#!/usr/bin/env bash
# Follows the page about Docker, without Grafana. An engine of its own has images that replace those of the registry.
#
#   compose.sh ROOT DIST     ROOT is from debian.sh, DIST from ops/package/pack.sh
set -euo pipefail
source "$(dirname "$0")/functions.sh"

if [[ $$ != 1 ]]; then
  work=$(mktemp --directory)
  export work
  trap 'rm -rf "$work"' EXIT
  unshare --net --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
  exit
fi
root=$1 dist=$2
mount -t tmpfs run /run
ip link set lo up
dockerd --data-root="$work/data" --iptables=false --ip6tables=false >"$work/log" 2>&1 &
unset DOCKER_HOST
eventually command docker version >/dev/null 2>&1 || {
  cat "$work/log"
  exit 1
}

mkdir -p "$work/source/target"
cp -r "$repository"/{ops,grafana} "$work/source"
cp -r "$dist" "$work/source/target/dist"
cd "$work/source"
base=$(sed -n 's/^ARG BASE=//p' ops/docker/Dockerfile)
tar --create --directory "$root" . | command docker import - "$base"
command docker build --quiet --tag "$(grep -o 'prom/prometheus:.*' ops/docker/compose.yml)" - <<EOF
FROM $base
RUN apt-get install --yes --no-install-recommends prometheus
USER prometheus
ENTRYPOINT ["prometheus", "--config.file=/etc/prometheus/prometheus.yml"]
EOF

# Replaces `docker compose` in the page, because Debian 12 has Compose as a separate program. It also leaves Grafana out, and
# checks the monitoring while all masters still run.
docker() {
  [[ $1 = compose ]] || {
    command docker "$@"
    return
  }
  case $2 in
    up) docker-compose "${@:2}" master{1,2,3} agent{1,2} prometheus ;;
    kill) check_monitoring && docker-compose "${@:2}" ;;
    *) docker-compose "${@:2}" ;;
  esac
}
shows() { curl --silent --noproxy '*' "http://127.0.0.1:$1" | grep "$2" >/dev/null; }
check_monitoring() {
  eventually shows '9090/api/v1/query?query=sum(up)' '"5"' && shows 9090/api/v1/rules MesarchNoLeader &&
    shows 5050/ agent1 && shows 5150/ agent2 && shows 5250/ agent1
}

blocks <ops/docs/how-to/docker.md >"$work/page"
trap '[[ $? = 0 ]] || docker-compose logs --tail 15' EXIT
set -x
# shellcheck source=/dev/null
source "$work/page"
