# shellcheck shell=bash
# The start of each scenario: runs it again in namespaces of its own, in the empty folder $work, and with a trace.
# The scenario's first argument is the folder with `mesarch`.
set -euo pipefail

# The kernel ends all processes of these namespaces when the first process ends.
if [[ $$ != 1 ]]; then
  work=$(mktemp --directory)
  export work
  trap 'rm -rf "$work"' EXIT
  unshare --net --mount --pid --fork --kill-child --mount-proc bash "$0" "$@"
  exit
fi

repository=$(realpath "$(dirname "${BASH_SOURCE[0]}")/../..")
# shellcheck disable=SC2034 # Scenarios use it.
callers_path=$PATH
export PATH=$1:/usr/bin:/usr/sbin:/bin HOME=$work
unset "${!MESARCH_@}" "${!XDG_@}" http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
chmod 755 "$work"
cd "$work"
source "$repository/tests/lab/functions.sh"

PS4='+ $SECONDS s, $LINENO: '
exec 9>&2
BASH_XTRACEFD=9
set -Ex
