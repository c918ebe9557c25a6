#!/usr/bin/env bash
# Runs an MPICH program with one rank in each task of a gang: launch.sh PROGRAM [ARGUMENT]...
#
# mpiexec usually starts a proxy on each host with ssh. Here each task starts its own proxy, which connects to mpiexec in task 0.
set -euo pipefail
shopt -s extglob

# Task 0 may start this much later than the others. It is the default of `x-mesarch.deadline`.
connect_seconds_max=600
# The exit status of a proxy that cannot connect.
socket_error=5

# Sets the array `proxy` to the command of this task's proxy. Its flags depend on the version of MPICH, so a trial run prints them.
find_proxy_command() {
  local line
  if ! read -r line < <(exec mpiexec.hydra -launcher manual -localhost 127.0.0.1 -hosts task0 true); then
    echo "launch.sh needs MPICH's mpiexec.hydra in $PATH" >&2
    return 1
  fi
  kill -KILL $!

  line=${line/--control-port 127.0.0.1:+([0-9])/--control-port $MESARCH_GANG_ADDRESS:$MESARCH_GANG_PORT}
  line=${line/--proxy-id 0/--proxy-id $MESARCH_GANG_RANK}
  read -r -a proxy <<<"${line#HYDRA_LAUNCH: }"
}

run_proxy() {
  local status
  while true; do
    status=0
    "${proxy[@]}" || status=$?
    if ((status == 0)); then return; fi
    if ((status != socket_error || SECONDS >= connect_seconds_max)); then break; fi
    sleep 1
  done

  # All proxies fail when mpiexec fails. The gang reports the first failure, which should be that of mpiexec.
  sleep 10
  return "$status"
}

# Runs the program. If it exits before MPI_Finalize, a proxy with only one rank can miss that, and the other ranks would wait for ever.
run_rank() {
  local status=0
  "$@" || status=$?

  # This is the message of MPI_Abort. After MPI_Finalize, the socket is closed, and mpiexec needs only the exit status.
  if ((status != 0)); then
    trap '' PIPE
    echo "cmd=abort exitcode=$status" 2>/dev/null 1>&"$PMI_FD"
  else
    exec {PMI_FD}>&-
  fi

  # The proxy reads the socket only while the rank's output is open.
  sleep 1
  return "$status"
}

find_proxy_command
if ((MESARCH_GANG_RANK > 0)); then
  run_proxy
  exit
fi

# Each task counts as a host, because mpiexec would otherwise start all ranks of an agent in one task.
hosts=$(seq --format 'task%g' --separator , 0 $((MESARCH_GANG_SIZE - 1)))
export MPIEXEC_PORT_RANGE=$MESARCH_GANG_PORT:$MESARCH_GANG_PORT

# The flags -genvnone and -wdir let each rank keep the variables and the sandbox of its own task.
mpiexec.hydra -launcher manual -localhost "$MESARCH_GANG_ADDRESS" -hosts "$hosts" -n "$MESARCH_GANG_SIZE" -genvnone -wdir /proc/self/cwd \
  bash -c "$(declare -f run_rank); run_rank \"\$@\"" rank "$@" &
mpiexec=$!
run_proxy &

# A failure of the proxy also fails the task, because mpiexec may still wait for the proxy.
wait -n "$mpiexec" $!
wait "$mpiexec"
