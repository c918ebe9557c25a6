#!/usr/bin/env bash
# Watches published ports and open connections while forwarders, agents and machines fail.
source "$(dirname "$0")/service_cluster.sh"

# Prints the seconds since the time in `fault`.
measured() { awk "BEGIN { printf \"measured: %.1f s until $1\n\", $EPOCHREALTIME - $fault }"; }

# Deploys a server that repeats its input, as a stack with this name, published port and further keys.
deploy_echo() {
  cat >"$1.yml" <<END
name: $1
services:
  echo:
    command: |
      exec python3 -c 'import os, socketserver
      def echo(client, *_): [client.send(line) for line in client.makefile("rb")]
      socketserver.ThreadingTCPServer(("", int(os.environ["PORT0"])), echo).serve_forever()'
    ports: ["$2:7"]
    deploy: { update_config: { monitor: 0s }, ${3:-} }
    x-mesarch: { ${4:-} }
END
  mesarch stack deploy "$1.yml"
}

# Succeeds if a line returns on this file descriptor.
echoes() { echo ping >&"$1" && read -r -t 5 -u "$1"; }
# Succeeds if a line returns from this port of an agent.
serves() { (exec 8<>"/dev/tcp/10.0.0.1$1/$2" && echoes 8); }
await_reset() { prints 'reset by peer' timeout 120 cat <&"$1" && measured "$2 is reset"; }
has_no_listener() { lacks "pid=$2," at "a$1" ss --listening --tcp --processes; }

case_no_connection_hangs_when_a_worker_loses_power() {
  start_cluster
  deploy_echo web 8080
  dead=$(agents_of web echo)
  alive=$((dead % 3 + 1))
  deploy_echo db 5432 "placement: { constraints: [node.hostname == node$dead] }" 'replace_after: never'
  for port in 8080 5432; do eventually serves $alive $port; done
  exec 5<>"/dev/tcp/10.0.0.1$alive/8080" 6<>"/dev/tcp/10.0.0.1$alive/5432" 7<>"/dev/tcp/10.0.0.1$alive/5432"
  for connection in 5 6 7; do echoes $connection; done

  ip link set "lan-a$dead" down
  fault=$EPOCHREALTIME
  ip netns pids "a$dead" | xargs kill -KILL || true
  echo query >&7
  await_reset 5 'the connection to the replaced instance' &
  local replaced=$!
  await_reset 6 'an idle connection to the database' &
  local idle=$!
  await_reset 7 'a query to the database' &
  local query=$!

  eventually prints '0/1' mesarch stack status db
  measured 'the dead instance is not counted'
  eventually prints "^[^$dead]$" agents_of web echo
  eventually serves $alive 8080
  measured 'the replacement serves'
  wait_for_all $replaced $idle $query

  : The machine boots again.
  ip link set "lan-a$dead" up
  boot "a$dead" start_agent "$dead"
  eventually prints 'machine rebooted' mesarch stack status db
  eventually serves $alive 5432
}

case_a_killed_or_frozen_forwarder_is_replaced_without_masters() {
  start_cluster
  deploy_echo web 8080 'placement: { constraints: [node.hostname == node1] }'
  for node in 1 2 3; do eventually serves $node 8080; done
  for node in 1 2 3; do eventually grep --quiet 10.0.0.11 a$node/meta/routes; done
  for node in 1 2 3; do kill_server m$node; done

  : A forwarder is killed with and without its agent.
  for node in 1 2; do kill_server a$node; done
  forwarders | xargs kill -KILL
  fault=$EPOCHREALTIME
  for node in 1 2; do start_agent $node; done
  for node in 1 2 3; do eventually serves $node 8080; done
  measured 'new forwarders serve'

  : An agent replaces a frozen forwarder, also one that it has not started, but none after its own freeze.
  healthy=$(forwarder_of 1)
  kill_server a3
  kill -STOP "${pids[a1]}" "$(forwarder_of 2)" "$(forwarder_of 3)"
  fault=$EPOCHREALTIME
  start_agent 3
  for node in 2 3; do eventually serves $node 8080; done
  measured 'frozen forwarders are replaced'
  kill -CONT "${pids[a1]}"
  for node in 1 2 3; do start_dns_master $node; done
  eventually prints 'No problems' mesarch status
  [[ $(forwarder_of 1) == "$healthy" ]]
  if grep 'replacing the forwarder' a?.log; then false; fi
}

case_an_outdated_forwarder_is_replaced_and_no_new_connection_fails() {
  start_cluster
  deploy_echo web 8080 'placement: { constraints: [node.hostname == node1] }'
  for node in 1 2 3; do eventually serves $node 8080; done
  outdated=$(forwarder_of 1)

  : An agent with another program replaces its forwarder. No new connection fails, and an open one continues for a while.
  mkdir next
  cp "$programs"/mesarch{,-executor} next
  echo >>next/mesarch-executor
  exec 7<>/dev/tcp/10.0.0.11/8080
  echoes 7
  while [[ ! -e replaced ]]; do
    serves 1 8080
    serves 2 8080
  done 9>/dev/null &
  local clients=$!

  kill_server a1
  PATH=$work/next:$PATH start_agent 1
  eventually has_no_listener 1 "$outdated"
  fault=$EPOCHREALTIME
  echoes 7
  await_reset 7 'the open connection'
  touch replaced
  wait $clients
  eventually cmp "/proc/$(forwarder_of 1 | grep --invert-match --line-regexp "$outdated")/exe" next/mesarch-executor
}

case_an_agent_closes_its_published_ports_only_if_others_have_a_leader() {
  start_cluster
  deploy_echo web 8080
  cut=$(agents_of web echo)
  for node in 1 2 3; do eventually serves $node 8080; done

  at "a$cut" nft 'add table t; add chain t out { type filter hook output priority 0; }; add rule t out tcp dport 5050 drop'
  fault=$EPOCHREALTIME
  eventually prints "^[^$cut]$" agents_of web echo
  eventually prints 'Connection refused' serves "$cut" 8080
  measured 'the published port is closed'
  serves $((cut % 3 + 1)) 8080

  at "a$cut" nft delete table t
  fault=$EPOCHREALTIME
  eventually serves "$cut" 8080
  measured 'it is open again'

  : All ports stay open without masters, although one agent has missed a change.
  kill_server "a$cut"
  deploy_echo other 8081
  for node in 1 2 3; do kill_server m$node; done
  start_agent "$cut"
  eventually serves "$cut" 8080
  for _ in {1..40}; do
    for node in 1 2 3; do serves $node 8080; done
    sleep 1
  done
}

case_an_upgrade_of_an_agent_replaces_nothing_and_a_shutdown_of_its_machine_does() {
  start_cluster
  deploy_echo web 8080
  local node
  node=$(agents_of web echo)
  eventually serves "$node" 8080
  stop_server "a$node"

  : No instance has moved, so the published port stays open.
  for _ in {1..30}; do
    sleep 1
    for other in 1 2 3; do serves $other 8080; done
  done
  mkdir shutdown
  printf '#!/bin/sh\necho stopping\nexit 1\n' >shutdown/systemctl
  chmod +x shutdown/systemctl
  PATH=$work/shutdown:$PATH start_agent "$node"
  eventually prints "^$node$" agents_of web echo
  [[ $(mesarch get tasks --all -o name | wc -l) = 1 ]]

  : Systemd says that the machine shuts down. The deadline of this wait ends before that of the frameworks.
  stop_server "a$node"
  fault=$EPOCHREALTIME
  eventually prints "^[^$node]$" agents_of web echo
  measured 'the replacement is ready'
}

run_case "$@"
