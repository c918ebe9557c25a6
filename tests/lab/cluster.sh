# shellcheck shell=bash
# Masters, agents and users, with security and default timers.
#
# Master N is the server mN at 10.0.0.N on the hub. Agent N is the server aN at 10.0.0.1N on the machine aN, has the host name nodeN,
# and uses engine N if that runs. A script with another layout calls `spawn_master` and `spawn_agent`.

# add_lan MASTERS AGENTS: adds the network `lan`, with addresses and machines for so many masters and agents.
add_lan() {
  local node
  add_network lan
  for node in $(seq "$1"); do ip address add "10.0.0.$node/24" dev lan; done
  for node in $(seq "$2"); do add_machine "a$node" lan "10.0.0.1$node/24"; done
}

# spawn_master NAME MACHINE ADDRESS ID [FLAG]...: starts a master with the data directory NAME.
spawn_master() { spawn "$1" "$2" mesarch master --node-id="$4" --listen="$3:5050" --data-dir="$1" "${@:5}"; }

# start_master N [FLAG]...: starts master N, and does not wait for it.
start_master() { spawn_master "m$1" hub "10.0.0.$1" "$@"; }

# bootstrap START: creates a cluster, in which `mesarch` is the administrator. START is `start_master`, or a function like it.
bootstrap() {
  "$1" 1 --bootstrap --bootstrap-wait=0s
  eventually test -e m1/security/ca.pem
  eventually cp m1/security/admin.toml admin.toml
  export MESARCH_CONFIG=${work:?}/admin.toml
  eventually mesarch members list >/dev/null
}

# bootstrap_three START: like `bootstrap`, with three masters.
bootstrap_three() {
  local node token
  bootstrap "$1"
  for node in 2 3; do
    token=$(mesarch join-token create master)
    "$1" "$node" --join="$token"
  done
  eventually has_three_masters
}

# has_three_masters: succeeds if the cluster tolerates the failure of one master.
has_three_masters() { prints '"failures_tolerated": 1' mesarch members list -o json; }

# leader: prints the number of the leading master.
leader() { pick "*[master['node'] for master in it if master['state'] == 'leader']" mesarch get masters -o json; }

# spawn_agent NAME MACHINE ADDRESS [FLAG]...: starts an agent with the work directory NAME.
spawn_agent() { spawn "$1" "$2" mesarch agent --listen="$3:5051" --work-dir="$1" "${@:4}"; }

# start_agent N [FLAG]...: starts agent N, and does not wait for it.
start_agent() {
  spawn_agent "a$1" "a$1" "10.0.0.1$1" --hostname="node$1" --resources='cpus:4;mem:4096' --docker-socket="$work/docker$1.sock" "${@:2}"
}

# with_join_token COMMAND...: adds the flag --join to a command that starts an agent for the first time.
with_join_token() {
  local token
  token=$(mesarch join-token create agent)
  "$@" --join="$token"
}

# await_agents N...: waits until these agents are active.
await_agents() {
  local node
  for node in "$@"; do eventually prints "node$node .*active" mesarch get agents; done
}

# forwarder_of N: prints the process ids of the forwarders of agent N.
forwarder_of() { comm -12 <(processes_named mesarch-forward | sort) <(ip netns pids "a$1" | sort); }

# has_no_engine_fault: succeeds if `mesarch status` reports no such problem. Other problems do not count.
has_no_engine_fault() {
  local status
  status=$(mesarch status -o json) || true
  [[ $status == *'"problems"'* && $status != *engine_fault* ]]
}

# add_teams: adds the team shop, which may publish ports, and the team blog, each with one member.
add_teams() {
  mesarch team add shop --publish
  mesarch team add blog
  mesarch user add alice --team shop --config >"$work/alice.toml"
  mesarch user add bob --team blog --config >"$work/bob.toml"
}

# allow_agent_network TEAM...: lets these teams run plain commands.
allow_agent_network() {
  local team
  for team in "$@"; do mesarch team add "$team" --agent-network; done
}

# alice ARGUMENT...: runs `mesarch` as the member of shop.
alice() { MESARCH_CONFIG=$work/alice.toml mesarch "$@"; }

# bob ARGUMENT...: runs `mesarch` as the member of blog.
bob() { MESARCH_CONFIG=$work/bob.toml mesarch "$@"; }
