# shellcheck shell=bash
# Functions of the scenarios in tests/system. File descriptor 9 has their trace.

# Shows only the last attempt, so that a failure does not bury the earlier steps.
eventually() {
  local end=$((SECONDS + 60))
  until "$@" 2>attempt.out 9>/dev/null; do
    ((SECONDS < end)) || {
      cat attempt.out >&2
      return 1
    }
    sleep 0.2
  done 9>/dev/null
}
# Succeeds if a command prints the text, whatever its status.
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  grep --quiet -- "$1" <<<"$output" || {
    echo "$output" >&2
    return 1
  }
}
# Succeeds if a command succeeds, and its standard output does not have the text.
lacks() {
  local output
  output=$("${@:2}") || return
  if [[ $output == *"$1"* ]]; then
    echo "$output" >&2
    return 1
  fi
}
# Succeeds if a command succeeds, and its standard output is empty.
prints_nothing() {
  local output
  output=$("$@") && [[ -z $output ]]
}
# Succeeds if a command fails and prints the text.
fails_with() {
  local output
  if output=$("${@:2}" 2>&1); then return 1; fi
  prints "$1" echo "$output"
}
# Succeeds if all of these jobs succeed. `wait` returns only the status of its last argument.
wait_for_all() {
  local job
  for job in "$@"; do wait "$job" || return; done
}
# The cluster may have other problems, so the exit status does not count.
has_no_engine_fault() {
  local status
  status=$(mesarch status -o json) || true
  [[ $status == *'"problems"'* && $status != *engine_fault* ]]
}
# Prints the code block in this language from a page of ops/docs.
block() { awk -v start="\`\`\`$1" '/^```/ { inside = $0 == start; next } inside' "${repository:?}/ops/docs/$2"; }
# Adds a network namespace with this name and address. Its cable ends at the interface to-NAME.
machine() {
  ip netns add "$1"
  ip link add "to-$1" up type veth peer name eth0 netns "$1"
  ip -n "$1" link set lo up
  ip -n "$1" link set eth0 up
  ip -n "$1" address add "$2" dev eth0
}
