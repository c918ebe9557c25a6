# shellcheck shell=bash
# Assertions and waits.
#
# `set -e` is off in a function that one of these calls. Such a function must join its checks with `&&` or `|| return`.

# eventually COMMAND...: repeats a command until it succeeds, and starts no attempt after $wait_seconds. Shows only the errors of the last attempt.
eventually() {
  local end=$((SECONDS + ${wait_seconds:?})) errors=${work:?}/attempt-$BASHPID.out
  until "$@" 2>"$errors" 9>/dev/null; do
    if ((SECONDS >= end)); then
      cat "$errors" >&2
      return 1
    fi
    sleep "${retry_seconds:?}"
  done 9>/dev/null
}

# prints PATTERN COMMAND...: succeeds if the output or the errors of a command match, whatever its status.
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  grep --quiet -- "$1" <<<"$output" || {
    echo "$output" >&2
    return 1
  }
}

# lacks PATTERN COMMAND...: succeeds if a command succeeds, and its standard output does not match.
lacks() {
  local output
  output=$("${@:2}") || return
  if [[ $(grep --count -- "$1" <<<"$output") != 0 ]]; then
    echo "$output" >&2
    return 1
  fi
}

# prints_nothing COMMAND...: succeeds if a command succeeds, and its standard output is empty.
prints_nothing() { lacks . "$@"; }

# fails_with PATTERN COMMAND...: succeeds if a command fails, and its output or errors match.
fails_with() {
  local output
  if output=$("${@:2}" 2>&1); then
    echo "$output" >&2
    return 1
  fi
  prints "$1" echo "$output"
}

# wait_for_all PID...: succeeds if all of these jobs succeed. `wait` returns only the status of its last argument.
wait_for_all() {
  local job
  for job in "$@"; do wait "$job" || return; done
}

# pick EXPRESSION COMMAND...: prints a Python expression about the JSON `it` that a command prints.
pick() { "${@:2}" | python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }

# http ARGUMENT...: runs curl with a time limit, and fails if the status is 400 or higher.
http() { curl --silent --show-error --fail --max-time 20 "$@"; }
