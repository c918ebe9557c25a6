# shellcheck shell=bash
# Functions for the scripts in this folder.

here=$(dirname "$(realpath "${BASH_SOURCE[0]}")")
repository=$(realpath "$here/../..")

# Prints the blocks of the page on standard input that the running script is to run.
blocks() {
  awk -v mark="<!-- run by tests/install/$(basename "$0") -->" \
    '{ sub(/^   /, "") } /^```/ { inside = above == mark; found += inside; above = $0; next } inside { print } { above = $0 } END { exit !found }'
}

# Repeats a command for at most two minutes until it succeeds.
eventually() {
  local end=$((SECONDS + 120))
  until "$@"; do
    ((SECONDS < end)) || return
    sleep 1
  done
}
