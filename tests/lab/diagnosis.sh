# shellcheck shell=bash
# The output of a script: a trace, and after a failure the logs, the state of the cluster and the failed line.

# start_trace: traces all commands on file descriptor 9. A failure prints the diagnosis, and calls `on_failure` if the script has it.
start_trace() {
  PS4='+ $SECONDS s, ${BASH_SOURCE##*/}:$LINENO: '
  exec 9>&2
  BASH_XTRACEFD=9
  # A subshell inherits the trap, but its parent decides whether the failure counts.
  trap '((BASH_SUBSHELL > 0)) || _diagnose >&9 2>&1' ERR
  set -Ex
}

_diagnose() {
  { set +x; } 9>/dev/null
  tail --verbose --lines=8 "${work:?}"/*.log 2>/dev/null | cut -c 1-300 || true
  if [[ -v MESARCH_CONFIG ]]; then _describe_cluster 2>&1 | cut -c 1-300 || true; fi
  if declare -F on_failure >/dev/null; then on_failure || true; fi

  local frame
  for ((frame = 1; frame < ${#FUNCNAME[@]}; frame++)); do
    echo "failed in ${BASH_SOURCE[frame]##*/}:${BASH_LINENO[frame - 1]} (${FUNCNAME[frame]})"
  done
}

_describe_cluster() {
  local stack service mesarch=(timeout 10 mesarch)
  "${mesarch[@]}" status
  "${mesarch[@]}" get tasks --all | tail --lines=20 || return
  "${mesarch[@]}" stack volume list

  for stack in $(pick "*[stack['name'] for stack in it]" "${mesarch[@]}" stack list -o json); do
    "${mesarch[@]}" stack status "$stack"
    for service in $(pick "*[service['name'] for service in it['services']]" "${mesarch[@]}" stack status "$stack" -o json); do
      "${mesarch[@]}" service logs "$stack/$service" 2>&1 | tail --lines=6
    done
  done
}
