# shellcheck shell=bash
# The lab, with additions for the scripts in this folder.
# shellcheck disable=SC2034 # The lab uses the variables.
source "$(dirname "${BASH_SOURCE[0]}")/../lab/lab.sh"

# Emulated machines are slow.
wait_seconds=300
retry_seconds=1

# Reads a Markdown page from standard input, and prints the code blocks that are marked "run by" the calling script.
# Fails if there is none. Blocks in numbered lists lose their indentation.
blocks() {
  awk -v mark="<!-- run by tests/install/$(basename "$0") -->" \
    '{ sub(/^   /, "") } /^```/ { inside = above == mark; found += inside; above = $0; next } inside { print } { above = $0 } END { exit !found }'
}
