# shellcheck shell=bash
# The cluster of services.sh, forwarder.sh and benchmark.sh: three masters with DNS, and three agents with default settings.
source "$(dirname "${BASH_SOURCE[0]}")/../../lab/lab.sh"

start_dns_master() { start_master "$@" --dns-listen="10.0.0.$1:8600" --allowed-host=masters --election-min=2s --election-max=3s; }

start_cluster() {
  local node
  printf '127.0.0.1 localhost\n10.0.0.1 masters\n10.0.0.2 masters\n10.0.0.3 masters\n' | replace_etc hosts
  replace_etc resolv.conf <<<'nameserver 127.0.0.1'
  add_lan 3 3

  bootstrap_three start_dns_master
  for node in 1 2 3; do with_join_token start_agent $node; done
  await_agents 1 2 3
}

# Prints the numbers of the agents with a ready instance of a service.
agents_of() {
  pick "*[slot['hostname'][-1] for service in it['services'] if service['name'] == '$2' for slot in service['slots'] if slot['state'] == 'ready']" \
    mesarch stack status "$1" -o json
}

forwarders() { processes_named mesarch-forward; }
