#!/usr/bin/env bash
# Makes the Docker Engine of node1 hang, stops it, and deletes its packet rules. node2 stays healthy, and node3 has no engine.
#
#   conditions.sh PROGRAMS
#
# PROGRAMS has `mesarch`.
source "$(dirname "$0")/../../lab/isolate.sh"

diagnose() {
  { set +x; } 9>/dev/null
  ((BASH_SUBSHELL == 0)) || return 0
  tail --lines=8 ./*.log | cut -c 1-300
  timeout 10 mesarch status || true
  timeout 10 mesarch get tasks --all || true
  echo "failed in line $1, in the step: $step"
}
step=start
trap 'diagnose $LINENO' ERR

declare -A engines
at() { nsenter "--net=/run/netns/a$1" "${@:2}"; }
docker() { DOCKER_HOST=unix://$work/docker$1.sock command docker "${@:2}"; }
# Each engine has its own /run.
start_engine() {
  nsenter "--net=/run/netns/a$1" unshare --mount sh -ec 'mount -t tmpfs run /run; exec dockerd "$@"' engine \
    "--data-root=$work/docker$1" "--host=unix://$work/docker$1.sock" >>"docker$1.log" 2>&1 &
  engines[$1]=$!
}
stop_engine() { kill "${engines[$1]}" && wait "${engines[$1]}"; }
# Deploys a stack with this name and one service with these fields.
deploy() {
  echo "{ name: $1, x-mesarch: { user: root }, services: { main: { $2 } } }" >"$1.yml"
  mesarch stack deploy "$1.yml" --yes "${@:3}"
}
container='image: box, init: true, command: [/bin/busybox, sleep, "600"]'
quickly='update_config: { monitor: 0s }'
on_node1='placement: { constraints: [node.hostname == node1] }'
# Prints the state and the host of each slot of a stack.
slots() {
  mesarch stack status "$1" -o json | python3 -c 'import json, sys
for slot in json.load(sys.stdin)["services"][0]["slots"]: print(slot["state"], slot["hostname"])'
}
is_ready_only_on() { [[ $(slots "$2" | sort --unique) == "ready $1" ]]; }
runs_only() { [[ $(docker 1 ps --quiet --no-trunc) == "$1" ]]; }
# Without the condition, the two instances would run on different agents.
containers_avoid_node1() {
  deploy "$step" "$container, deploy: { replicas: 2, $quickly }" --timeout=1m
  is_ready_only_on node2 "$step"
}

mount -t tmpfs run /run
ip link set lo up
ip link add lan up type bridge
ip address add 10.0.0.1/24 dev lan
mesarch master --node-id=1 --listen=10.0.0.1:5050 --data-dir=m1 --bootstrap --bootstrap-wait=0s 2>>master.log &
export MESARCH_CONFIG=$work/m1/security/admin.toml
eventually test -e m1/security/ca.pem
for node in 1 2 3; do
  machine "a$node" "10.0.0.1$node/24"
  ip link set "to-a$node" master lan
  ((node == 3)) || start_engine $node
  at $node mesarch agent --listen="10.0.0.1$node:5051" --hostname="node$node" --work-dir="a$node" --no-limits \
    --resources='cpus:4;mem:4096' --docker-socket="$work/docker$node.sock" --join="$(mesarch join-token create agent)" 2>>"a$node.log" &
done
mkdir -p image/bin
cp /usr/bin/busybox image/bin
for node in 1 2; do
  eventually docker $node version >/dev/null
  tar -c -C image . | docker $node import - box >/dev/null
  eventually test -s "a$node/meta/docker-packet-rules"
done
for node in 1 2 3; do eventually prints "node$node .*active" mesarch get agents; done
eventually prints 'No problems' mesarch status

step=hang
deploy old "$container, deploy: { $on_node1, $quickly }"
before=$(docker 1 ps --quiet --no-trunc)
trapping='cd /mnt/mesos/sandbox; trap \": >got-term; exit\" TERM; : >has-trap; while :; do /bin/busybox sleep 0.1; done'
deploy db "image: box, command: [/bin/busybox, sh, -c, \"$trapping\"], stop_grace_period: 8s, deploy: { $on_node1, $quickly }"
eventually prints has-trap find a1 -name has-trap
mesarch deactivate node2
kill -STOP "${engines[1]}"
: The first instance lands on node1 before the agent notices anything, and the second one waits for its digest.
deploy hang "$container, deploy: { replicas: 2, $quickly }" --detach
eventually prints node1 slots hang
mesarch service scale db/main 0 --detach
mesarch reactivate node2
eventually prints 'Docker Engine of node1.* does not answer' mesarch status
eventually is_ready_only_on node2 hang
deploy plain "command: sleep 600, deploy: { $on_node1, $quickly }"
: The instance of db gets SIGTERM without the engine.
eventually prints got-term find a1 -name got-term
kill -CONT "${engines[1]}"
eventually has_no_engine_fault
eventually runs_only "$before"
is_ready_only_on node1 old

step=flush
mesarch deactivate node2
deploy movable "$container, deploy: { $quickly }"
mesarch reactivate node2
is_ready_only_on node1 movable
at 1 nft flush ruleset
eventually prints 'packet rules on node1.* were deleted' mesarch status
prints 'systemctl restart docker' mesarch status
containers_avoid_node1
: An instance that can move leaves, and one that cannot move stays.
eventually is_ready_only_on node2 movable
is_ready_only_on node1 old

step=stop
stop_engine 1
eventually prints 'Docker Engine of node1.* is stopped' mesarch status
containers_avoid_node1
deploy pinned "$container, deploy: { $on_node1, $quickly }" --detach
eventually prints 'Docker Engine .* is stopped or hangs' mesarch stack status pinned

step=repair
start_engine 1
eventually is_ready_only_on node1 pinned
eventually is_ready_only_on node1 old
eventually has_no_engine_fault
docker 1 run --rm box /bin/busybox nc 10.0.0.1 5050 -e /bin/busybox true
is_ready_only_on node1 plain
