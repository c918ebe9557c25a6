# shellcheck shell=sh
# Checks the isolation of tasks with control groups of version 2. The last line is PASSED, or names the line that failed.
set -eu
trap 'status=$?; [ $status = 0 ] && echo PASSED || { cat /data/*.log /data/said; echo "FAILED after: $step"; }' EXIT

step='start of the cluster'
mesarch master --insecure --bootstrap --data-dir /data/master >/data/master.log 2>&1 &
mesarch agent --insecure --work-dir /data/agent --docker-registry=/images --resources 'cpus:2;mem:512;disk:100' >/data/agent.log 2>&1 &
agent=$!
: >/data/said

# Runs a task, which must end with the status $1.
run() {
  expect=$1
  shift
  step="mesarch run $*"
  status=0
  mesarch run "$@" >/data/said 2>&1 || status=$?
  [ $status = "$expect" ]
}

# Repeats a command for about 30 s until it succeeds.
eventually() {
  for _ in $(seq 30); do
    if "$@"; then return 0; fi
    sleep 1
  done
  return 1
}

# Only the status 1 means that no process has the name.
has_no_process() {
  pidof "$1"
  [ $? = 1 ]
}

has_no_control_group() { groups=$(find /sys/fs/cgroup/mesarch -mindepth 1 -type d) && [ -z "$groups" ]; }

# Under emulation, the start can take longer than `mesarch run` waits for a leader.
eventually mesarch get agents >/data/said 2>&1

run 137 --mem 48 -- sh -c 'head -c 200000000 /dev/zero | tail; sleep 1000'
grep -q 'Memory limit exceeded: Requested: 48MB' /data/said

run 0 -- sh -c 'setsid sleep 1000 & exit 0'
step='everything has ended'
eventually has_no_process sleep

# The groups of the processes, the task, all tasks of the executor, and its run are nested.
# shellcheck disable=SC2016 # The task runs the substitutions.
run 0 --mem 64 --cpus 0.5 -- sh -c 'cd /sys/fs/cgroup$(cut -d: -f3 /proc/self/cgroup)/../..
  [ $(cat memory.max) = 67108864 ] && [ $(cat pids.max) = 10000 ] && [ $(cat ../cpu.weight) = 50 ]'

run 3 --image box --runtime runc -- sh -c 'cat /proc/1/cmdline; exit 3'
run 137 --image box --runtime runc --mem 48 -- sh -c 'head -c 200000000 /dev/zero | tail'
grep -q 'Memory limit exceeded: Requested: 48MB' /data/said

step='the agent is protected from the OOM killer'
[ "$(cat "/proc/$agent/oom_score_adj")" = -900 ]
run 0 -- sh -c 'grep -qx 0 /proc/self/oom_score_adj'
# The container lacks CAP_SYS_RESOURCE, so it cannot return to the agent's value.
# shellcheck disable=SC2016 # The task runs the substitution.
run 0 --image box --runtime runc -- sh -c '[ $(cat /proc/self/oom_score_adj) = 0 ] && ! echo -1 >/proc/self/oom_score_adj'

step='no control group is left'
eventually has_no_control_group
