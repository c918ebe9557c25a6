#!/usr/bin/env bash
# Checks what masters and agents report about their machines.
source "$(dirname "$0")/../../lab/lab.sh"

start_public_master() { spawn_master "m$1" hub 203.0.113.1 "$@"; }

case_public_addresses_and_refused_packet_rules_are_reported() {
  add_network lan 203.0.113.1/24
  add_machine a1 lan 203.0.113.2/24
  bootstrap start_public_master
  with_join_token spawn a1 a1 setpriv --bounding-set=-net_admin --inh-caps=-net_admin \
    mesarch agent --work-dir=a1 --hostname=node1 --no-limits --docker-socket="$work/none.sock"
  await_agents 1

  eventually grep --quiet '203.0.113.1 is a public address' m1.log
  eventually grep --quiet '203.0.113.2 is a public address' a1.log
  eventually prints 'packet rules on node1' mesarch status
}

# Starts master N on a machine with the host name hostN.
start_named_master() {
  # shellcheck disable=SC2016 # The inner shell expands the arguments.
  spawn "m$1" hub unshare --uts sh -c 'hostname "$0" && exec "$@"' "host$1" \
    mesarch master --node-id="$1" --listen="10.0.0.$1:5050" --data-dir="m$1" "${@:2}"
}

case_a_lost_master_is_named_by_its_host_and_its_problem_leaves_events() {
  add_lan 3 0
  bootstrap_three start_named_master
  kill_server m3

  eventually prints 'Master 3 (host3, 10.0.0.3:5050) is unreachable' mesarch status
  eventually prints 'master_unreachable .*began .*host3' mesarch events
  prints '3 (host3) .*lost' mesarch events

  # The next leader has never heard of that machine.
  for node in 1 2; do kill_server "m$node"; done
  for node in 1 2; do start_named_master "$node"; done
  eventually prints 'Master 3 (host3, ' mesarch status
  prints '"instance":"host3:5050"' http --cacert m1/security/ca.pem \
    --oauth2-bearer "$(mesarch user add prometheus --metrics-only)" https://10.0.0.1:5050/v1/discovery/machines

  start_named_master 3
  eventually prints 'master_unreachable .*ended .*host3' mesarch events
}

# shellcheck disable=SC2120 # `with_join_token` passes a flag.
start_agent_without_address() { spawn a1 a1 mesarch agent --work-dir=a1 --hostname=node1 --no-limits --no-packet-rules "$@"; }

case_an_agent_that_gets_another_address_exits_and_continues_there() {
  add_lan 1 1
  bootstrap start_master
  with_join_token start_agent_without_address
  await_agents 1
  mesarch run --detach --launch-timeout=1m --name=survivor sleep 600

  ip -n a1 address flush dev eth0
  ip -n a1 address add 10.0.0.99/24 dev eth0
  eventually grep --quiet 'lost the address 10.0.0.11.* now has 10.0.0.99' a1.log
  # systemd restarts a unit after this status.
  local status=0
  wait "${pids[a1]}" || status=$?
  ((status == 1))

  start_agent_without_address
  await_agents 1
  prints readable mesarch run --launch-timeout=1m echo readable
  prints alive mesarch exec --no-stdin survivor echo alive
  mesarch job stop --timeout=20s survivor
}

case_the_drill_of_the_runbook_restores_a_backup() {
  add_lan 1 0
  bootstrap start_master
  mesarch user add carol >/dev/null
  mesarch snapshot save backup.snapshot
  cp m1/security/cluster.key .

  block sh how-to/runbook.md | sed -n '/^unshare/,/^DRILL/p' >drill.sh
  prints carol bash -e drill.sh
}

run_case "$@"
