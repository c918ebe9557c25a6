# shellcheck shell=bash
# Functions for the scripts in this folder.

here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
# shellcheck disable=SC2034 # The calling script uses it.
repository=$(realpath "$here/../..")

# Reads a Markdown page from standard input, and prints the code blocks that are marked "run by" the calling script.
# Fails if there is none. Blocks in numbered lists lose their indentation.
blocks() {
  awk -v mark="<!-- run by tests/install/$(basename "$0") -->" \
    '{ sub(/^   /, "") } /^```/ { inside = above == mark; found += inside; above = $0; next } inside { print } { above = $0 } END { exit !found }'
}

# Repeats a command for at most five minutes until it succeeds.
eventually() {
  local end=$((SECONDS + 300))
  until "$@"; do
    ((SECONDS < end)) || return
    sleep 1
  done
}
