#!/usr/bin/env bash
# Runs PostgreSQL with each kind of local data through crashes, updates, a reboot, a drain, a restore and a removal.
#
#   data.sh PROGRAMS POSTGRES
#
# PROGRAMS has `mesarch`. POSTGRES is from the scripts in tests/third-party. All databases begin on node1. The idle node2 has a Docker Engine,
# the image and an empty /srv/db of its own, so an instance would start there without its rows.
source "$(dirname "$0")/../../lab/isolate.sh"

postgres=$2
diagnose() {
  { set +x; } 9>/dev/null
  ((BASH_SUBSHELL == 0)) || return 0
  tail --lines=8 ./*.log | cut -c 1-300
  for service in "${services[@]}"; do timeout 10 mesarch service logs "shop/$service" 2>&1 | tail --lines=6 | cut -c 1-300 || true; done
  timeout 10 mesarch stack volume list || true
  timeout 10 mesarch stack status shop || true
  echo "failed in line $1, in the step: $step"
}
services=(image named path runc)
step=start
trap 'diagnose $LINENO' ERR

cat >shop.yml <<'END'
name: shop
x-mesarch: { user: root }
x-database: &database
  image: postgres:17
  environment: { POSTGRES_PASSWORD: secret, VERSION: "${VERSION}" }
  healthcheck: { test: [CMD, psql, --username=postgres, --command=], start_period: 2m, start_interval: 500ms }
  deploy: { update_config: { monitor: 0s }, restart_policy: { delay: 100ms } }
  x-mesarch: { backoff_max: 1s, deadline: 2m }
services:
  image: { <<: *database }
  named: { <<: *database, volumes: ["docker-data:/var/lib/postgresql/data"] }
  path: { <<: *database, volumes: ["/srv/db:/var/lib/postgresql/data"] }
  runc:
    <<: *database
    volumes: ["runc-data:/var/lib/postgresql/data"]
    x-mesarch: { runtime: runc, backoff_max: 1s, deadline: 2m }
volumes: { docker-data: {}, runc-data: {} }
END

# Like the official image, this one starts as root, and gives the folder to the server's user.
mkdir -p layer/bin images
cat >layer/bin/as-postgres <<'END'
#!/bin/sh -e
chown postgres /var/lib/postgresql/data
chmod 700 /var/lib/postgresql/data
exec su postgres -c 'exec entrypoint postgres'
END
chmod 755 layer/bin/as-postgres

declare -A pids
docker() { DOCKER_HOST=unix://$work/docker$1.sock command docker "${@:2}"; }
start_master() {
  mesarch master --node-id="$1" --listen=10.0.0.1:5050 --data-dir="m$1" "${@:2}" 2>>master.log &
  pids[master]=$!
}
# A machine has its own processes, /run, /srv and boot id.
run_machine() {
  mount -t tmpfs run /run
  mount --bind "disk$1" /srv
  cat /proc/sys/kernel/random/uuid >/run/boot_id
  mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
  dockerd "--data-root=$work/docker$1" "--host=unix://$work/docker$1.sock" >>"docker$1.log" 2>&1 &
  mesarch agent --listen="10.0.0.1$1:5051" --hostname="node$1" --work-dir="a$1" --no-limits --resources='cpus:4;mem:4096' \
    --docker-socket="$work/docker$1.sock" --docker-registry="$work/images" "${@:2}" &
  wait
}
boot() {
  nsenter "--net=/run/netns/a$1" unshare --mount --pid --fork --kill-child --mount-proc \
    bash -ec "$(declare -f run_machine); run_machine \"\$@\"" machine "$@" 2>>"a$1.log" &
  pids[a$1]=$!
}
# `unshare` ends after the first process of the machine, and that one after all others.
power_off() { kill -KILL "$(tr -d ' ' <"/proc/${pids[a$1]}/task/${pids[a$1]}/children")" && { wait "${pids[a$1]}" || true; }; }
deploy() { VERSION=$1 mesarch stack deploy shop.yml --yes --timeout=2m; }
sql() { mesarch exec --no-stdin "shop_$1.1" psql --username=postgres --quiet --no-align --tuples-only --command="$2"; }
# Prints the service, state, host and task of each slot.
slots() {
  mesarch stack status shop -o json | python3 -c 'import json, sys
for service in json.load(sys.stdin)["services"]:
    for slot in service["slots"]: print(service["name"], slot["state"], slot["hostname"], slot["task_id"])'
}
# Succeeds if each database has a ready instance on node1 that `survived` has not seen.
are_replaced() {
  slots >slots.now || return
  cat slots.now >&2
  (($(grep --count ' ready node1 ' slots.now) == ${#services[@]})) && ! grep --quiet --line-regexp --fixed-strings --file=slots.seen slots.now
}
# Checks that new instances have the rows of all earlier steps, and adds a row for this one.
survived() {
  eventually are_replaced
  cat slots.now >>slots.seen
  for service in "${services[@]}"; do
    found=$(sql "$service" "SELECT string_agg(name, ',' ORDER BY id) FROM steps; INSERT INTO steps (name) VALUES ('$step')")
    [[ $found == "$rows" ]]
  done
  rows+=,$step
  lacks node2 mesarch get tasks --all
  prints_nothing ls disk2/db
  prints_nothing docker 2 volume ls --quiet
}
servers() { grep --files-with-matches --line-regexp postgres /proc/[0-9]*/comm 2>/dev/null | cut -d/ -f3 || true; }
# A running server has this file, with the time of its start.
lock_files() { find disk1 a1 docker1/volumes -ignore_readdir_race -name postmaster.pid -exec head --lines=3 {} +; }

mount -t tmpfs run /run
ip link set lo up
ip link add lan up type bridge
ip address add 10.0.0.1/24 dev lan
start_master 1 --bootstrap --bootstrap-wait=0s
export MESARCH_CONFIG=$work/admin.toml
eventually test -e m1/security/ca.pem
cp m1/security/admin.toml admin.toml
for node in 1 2; do
  machine "a$node" "10.0.0.1$node/24"
  ip link set "to-a$node" master lan
  mkdir -p "disk$node/db"
  boot $node --join="$(mesarch join-token create agent)"
done
for node in 1 2; do
  eventually docker $node version >/dev/null
  tar -c -C "$postgres/root" . -C "$work/layer" ./bin/as-postgres | docker $node import --change 'ENV PATH=/bin:/usr/bin' \
    --change 'VOLUME /var/lib/postgresql/data' --change 'CMD ["as-postgres"]' - postgres:17 >/dev/null
  eventually prints "node$node .*active" mesarch get agents
done
docker 1 save --output images/postgres:17.tar postgres:17

step=deploy
mesarch deactivate node2
deploy 1
# A device node of an image must not work in a volume.
prints '/var/lib/postgresql/data .*nodev' mesarch exec --no-stdin shop_runc.1 cat /proc/mounts
mesarch reactivate node2
for service in "${services[@]}"; do sql "$service" "CREATE TABLE steps (id serial, name text); INSERT INTO steps (name) VALUES ('$step')"; done
rows=$step
slots >slots.seen

step=crash
mapfile -t processes < <(servers)
kill -KILL "${processes[@]}" || true
survived

step=reboot
power_off 1
boot 1
survived

step=drain
prints 'shop_docker-data.* stay down until .*--yes' mesarch drain node1 </dev/null
prints 'is drained; the users of .*shop_docker-data' mesarch drain node1 --yes --wait --timeout=1m
[[ -z $(servers) ]]
mesarch reactivate node1
survived

step=update
mesarch snapshot save backup
deploy 2
survived

step=restore
running=$(lock_files)
kill -KILL "${pids[master]}"
wait "${pids[master]}" || true
mesarch snapshot restore backup --data-dir=m2 --member=2=10.0.0.1:5052/5050
install -D -m 600 m1/security/cluster.key m2/security/cluster.key
start_master 2
tasks=$(cut -d' ' -f4 slots.now)
for task in $tasks; do eventually prints "$task" mesarch get tasks -o name; done
eventually prints 'node2 .*active' mesarch get agents
prints paused mesarch stack list
# The masters refuse changes while they wait for agents that the backup lacks.
VERSION=2 eventually mesarch stack plan shop.yml
[[ -n $running && $(lock_files) == "$running" ]]
deploy 2
survived

step=removal
mesarch stack rm shop --yes
deploy 2
survived

step=list
mesarch stack volume list shop >volumes
for volume in 'shop_image@[0-9a-f]*' shop_docker-data shop:/srv/db shop_runc-data; do
  prints "^$volume  *shop  *node1 .* [1-9][0-9.]* \?M" cat volumes
done
(($(grep --count node1 volumes) == ${#services[@]}))

step=second-stack
if VERSION=2 mesarch stack deploy shop.yml --name=second --detach </dev/null >second.log 2>&1; then false; fi
prints 'warning: the stack shop also writes /srv/db' cat second.log
prints 'data of another stack; confirm with --yes' cat second.log

step=missing-volume
mesarch service scale shop/named 0
eventually docker 1 volume rm shop_docker-data
mesarch service scale shop/named 1 --detach
eventually prints 'shop_docker-data.*--empty' mesarch stack status shop
lacks 'named ready' slots
lacks shop_docker-data docker 1 volume ls
prints_nothing docker 2 volume ls --quiet
fails_with 'has no files on node2' mesarch stack volume assign shop shop_docker-data node2 --yes
# An agent that has lost its work directory leaves such a container behind.
docker 1 run --detach --interactive --rm --name=earlier --network=none --label=mesarch.data.agent=earlier \
  --volume=shop_docker-data:/var/lib/postgresql/data postgres:17 /bin/sh
mesarch stack volume assign shop shop_docker-data node1 --empty --yes
eventually prints 'docker stop earlier' mesarch stack status shop
lacks 'named ready' slots
docker 1 kill earlier
eventually prints 'named ready node1' slots
prints 'relation "steps" does not exist' sql named 'TABLE steps'

step=deletion
fails_with 'is in use on node1' mesarch stack volume rm shop shop_docker-data --yes
mesarch stack rm shop --yes
volumes=$(awk '/node1/ { print $1 }' volumes)
for volume in $volumes; do eventually mesarch stack volume rm shop "$volume" --yes; done
lacks node1 mesarch stack volume list
prints_nothing docker 1 volume ls --quiet
[[ -z $(find disk1 a1 docker1/volumes -name PG_VERSION) ]]
