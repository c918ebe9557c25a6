# Functions of the scenarios in this folder. File descriptor 9 has their trace.

# Shows only the last attempt, so that a failure does not bury the earlier steps.
eventually() {
  local end=$((SECONDS + 60))
  until "$@" 2>attempt.out 9>/dev/null; do
    ((SECONDS < end)) || { cat attempt.out >&2; return 1; }
    sleep 0.2
  done 9>/dev/null
}
# Succeeds if a command prints the text, whatever its status.
prints() {
  local output
  output=$("${@:2}" 2>&1) || true
  grep --quiet -- "$1" <<<"$output" || { echo "$output" >&2; return 1; }
}
# Prints the code block in this language from a page of ops/docs.
block() { awk -v start="\`\`\`$1" '/^```/ { inside = $0 == start; next } inside' "$repository/ops/docs/$2"; }
# Adds a network namespace with this name and address. Its cable ends at the interface to-NAME.
machine() {
  ip netns add "$1"
  ip link add "to-$1" up type veth peer name eth0 netns "$1"
  ip -n "$1" link set lo up
  ip -n "$1" link set eth0 up
  ip -n "$1" address add "$2" dev eth0
}
