# shellcheck shell=bash
# The library of the test scripts. "Write a scenario" in tests/README.md has an example.
#
# A script runs in namespaces of its own, in the empty folder $work. Its own network namespace is the machine `hub`, which has the
# bridges to all other machines. Each server has a name, such as m1: its process id is ${pids[m1]}, and its log is $work/m1.log.
# shellcheck disable=SC2034 # The other files use the variables.
set -euo pipefail

lab=$(realpath "$(dirname "${BASH_SOURCE[0]}")")
repository=$(realpath "$lab/../..")
registry=10.0.0.1:5000
# `eventually` has this time limit, and this pause between attempts.
wait_seconds=60
retry_seconds=0.2
# `isolate` sets the first two, and `run_case` the third.
declare work callers_path programs
declare -A pids=() third_party=()

for topic in isolate diagnosis checks machines docker cluster; do
  # shellcheck source=/dev/null # Following nested files from each script takes more than ten minutes.
  source "$lab/$topic.sh"
done

# block LANGUAGE PAGE: prints the code blocks in this language from a page of ops/docs.
block() { awk -v start="\`\`\`$1" '/^```/ { inside = $0 == start; next } inside' "$repository/ops/docs/$2"; }
