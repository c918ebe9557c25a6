#!/usr/bin/env bash
# Upgrades a cluster under the load of the soak test, in the order of ops/docs/how-to/runbook.md.
#
#   upgrade.sh PROGRAMS POSTGRES PROVIDER NEXT REPORT LEVEL
#
# PROGRAMS has the old programs, and NEXT the new ones, which support the higher feature level LEVEL. POSTGRES and PROVIDER are from
# tests/third-party/{postgres,oidc-provider}.sh. REPORT gets the logs, and a summary of the failures in each phase. The load kills
# instances, so some requests fail anyway.
source "$(dirname "$0")/../../lab/lab.sh"

programs=$(realpath "$1")
third_party["postgres"]=$(realpath "$2")
third_party["oidc-provider"]=$(realpath "$3")
next=$(realpath "$4")
report=$(realpath --canonicalize-missing "$5")
new_level=$6
isolate "$@"

# Seconds for which the load runs on each mix of versions.
step_pause=15

write_report() {
  cp ./*.log "$report"
  awk '$2 == "phase" { phase = $3; phases[++count] = phase }
    $3 == "ok" || $3 == "failed" { names[$2]; all[phase, $2]++; failed[phase, $2] += $3 == "failed" }
    END {
      printf "%-16s", "failed/all"
      for (i = 1; i <= count; i++) printf "%10s", phases[i]
      for (name in names) {
        printf "\n%-16s", name
        for (i = 1; i <= count; i++) printf "%10s", (failed[phases[i], name] + 0) "/" (all[phases[i], name] + 0)
      }
      print ""
    }' "$report/events" | tee "$report/summary"
}
source "$repository/tests/system/soak/shop_cluster.sh"

level_of() { get --oauth2-bearer "$reader" "https://10.0.0.$1:5050/metrics" | awk '$1 == "mesarch_feature_level" { print $2 }'; }
has_level() { [[ $(level_of "$1") == "$2" ]]; }
has_rejoined() {
  [[ $(pick "[master['state'] for master in it if master['node'] == $1][0]" mesarch get masters -o json) =~ follower|leader ]] && has_three_masters
}
lasting_instances() {
  pick "*[slot['task_id'] for service in it['services'] if service['name'] in ('db', 'idle') for slot in service['slots']]" \
    mesarch stack status shop -o json
}
# Succeeds if a machine has one forwarder, and that runs the program in this folder.
forwarder_is_from() { [[ $(readlink "/proc/$(forwarder_of "$1")/exe") == "$2/mesarch-executor" ]]; }
# Resolves a name in a container so often that a restart of the forwarder would show.
resolve_names() {
  engine 1 exec "$(engine 1 ps --quiet --filter=label=com.docker.compose.service=idle)" python3 -u -c 'import socket, time
while True:
    try: result = socket.gethostbyname("db") and "ok"
    except OSError: result = "failed"
    print("%d lookup %s" % (time.time(), result))
    time.sleep(0.02)' | while read -r line; do echo "$line" >>"$report/events"; done 9>/dev/null
}
succeeds_after_upgrade() { sed -n '/ phase after$/,$p' "$report/events" | grep "$1 ok" >/dev/null; }

start_shop
old_level=$(level_of 1)
((old_level < new_level))
for node in 1 2; do forwarder_is_from $node "$programs"; done
instances=$(lasting_instances)
(($(wc -w <<<"$instances") == 2))
record phase before
start_load
resolve_names 2>lookup.log &
sleep $((2 * step_pause))

: The followers restart first. The level rises only with the last master.
record phase masters
for node in 2 3 1; do
  has_level 1 "$old_level"
  stop_server "m$node"
  PATH=$next:$PATH start_shop_master $node --feature-level-max="$new_level"
  eventually prints '^[0-9]' level_of $node
  patiently has_rejoined $node
  sleep $step_pause
done
for node in 1 2 3; do eventually has_level $node "$new_level"; done

: Each agent replaces its forwarder.
record phase agents
for node in 1 2; do
  ln -sfn "$next" "programs$node"
  signal_agent $node TERM
  patiently forwarder_is_from $node "$next"
  patiently is_serving
  sleep $step_pause
done

: Everything works with the new version, and the old command line.
record phase after
upgraded=$EPOCHSECONDS
for activity in write lookup deploy crash sign_in short_framework framework_task read_state; do patiently succeeds_after_upgrade " $activity"; done
patiently prints '^t$' sql "SELECT max(time) > to_timestamp($upgraded) FROM runs"
stop_load

[[ $(lasting_instances) == "$instances" ]]
[[ -s $report/orders && -z $(comm -23 <(sort "$report/orders") <(sort "$report/stored")) ]]
if grep --no-messages ConnectionRefused write.log || grep 'lookup failed' "$report/events"; then false; fi

# Control groups are the only thing that would outlive the namespaces.
"$next/mesarch" stack rm shop --yes
write_report
