# shellcheck shell=bash
# Networks, machines and their processes. A network is a bridge of the hub, and a machine is a network namespace.

# add_network NAME [ADDRESS/BITS]...: adds a network, in which the hub has these addresses.
add_network() {
  local address
  # Without a hardware address of its own, a bridge takes that of a port, and loses it with that machine.
  ip link add "$1" address 02:00:00:00:00:01 up type bridge
  for address in "${@:2}"; do ip address add "$address" dev "$1"; done
}

# add_machine NAME NETWORK ADDRESS/BITS: adds a machine with the interface eth0.
add_machine() {
  ip netns add "$1"
  ip -n "$1" link set lo up
  add_interface "$1" "$2" "$3" eth0
}

# add_interface MACHINE NETWORK ADDRESS/BITS INTERFACE: connects a machine. The hub's end of the cable is NETWORK-MACHINE.
add_interface() {
  local bytes hardware_address
  # A fixed hardware address keeps the ARP caches of the others valid if the machine is added again.
  IFS=. read -ra bytes <<<"${3%/*}"
  printf -v hardware_address '02:00:%02x:%02x:%02x:%02x' "${bytes[@]}"

  ip link add "$2-$1" up master "$2" type veth peer name "$4" address "$hardware_address" netns "$1"
  ip -n "$1" link set "$4" up
  ip -n "$1" address add "$3" dev "$4"
}

# at MACHINE PROGRAM...: runs a program on a machine. Unlike `ip netns exec`, this keeps the mounts of the control groups.
at() { nsenter "--net=/run/netns/$1" "${@:2}"; }

# spawn NAME MACHINE PROGRAM...: starts a server, with its id in ${pids[NAME]} and its output in NAME.log.
spawn() {
  # With `at`, the id would be that of a subshell.
  nsenter "--net=/run/netns/$2" "${@:3}" >>"${work:?}/$1.log" 2>&1 &
  pids[$1]=$!
}

# kill_server NAME: sends SIGKILL to a server, and waits for its end.
kill_server() { kill -KILL "${pids[$1]}" && { wait "${pids[$1]}" || true; }; }

# stop_server NAME: sends SIGTERM to a server, and succeeds if the server exits with 0.
stop_server() { kill -TERM "${pids[$1]}" && wait "${pids[$1]}"; }

# processes_named NAME: prints the ids of all processes with this name. Processes may end during the search.
processes_named() { grep --files-with-matches --no-messages --line-regexp "$1" /proc/[0-9]*/comm | cut -d/ -f3 || true; }

# boot MACHINE FUNCTION [ARGUMENT]...: gives a machine its own processes, /run and boot id. The function starts its servers, and
# can use only the lab and $work.
boot() {
  exec_machine "$@" >>"$work/machine-$1.log" 2>&1 9>/dev/null &
  pids["machine-$1"]=$!
}

# exec_machine MACHINE COMMAND...: like `boot`, but the machine replaces this shell.
exec_machine() {
  local definition
  definition=$(declare -f "$2") || true
  exec nsenter "--net=/run/netns/$1" "${in_new_namespaces[@]:?}" bash -c "source '${lab:?}/lab.sh'
    $definition
    _init_machine \"\$@\"" machine "$@"
}

# power_off MACHINE: kills all processes of a booted machine, and waits for their end.
power_off() {
  local machine=${pids["machine-$1"]}
  kill -KILL "$(first_process "$machine")" && { wait "$machine" || true; }
}

_init_machine() {
  mount -t tmpfs run /run
  ip netns attach "$1" 1
  cat /proc/sys/kernel/random/uuid >/run/boot_id
  mount --bind /run/boot_id /proc/sys/kernel/random/boot_id
  # A user namespace may mount /proc only if another mount shows all of it.
  mkdir /run/proc
  mount -t proc proc /run/proc

  "${@:2}"
  wait
}
