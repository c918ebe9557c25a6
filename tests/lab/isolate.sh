# shellcheck shell=bash
# The start of a script: its case, its third-party programs and its namespaces.

# The kernel ends all processes of these namespaces when the first process ends. `unshare` ends after that.
in_new_namespaces=(unshare --mount --pid --fork --kill-child --mount-proc)

# run_case PROGRAMS CASE: runs the function case_CASE in isolation, or lists the cases. The folder PROGRAMS has `mesarch`.
run_case() {
  if ! declare -F "case_${2:-}" >/dev/null; then
    echo "Usage: $0 PROGRAMS CASE. The folder PROGRAMS has \`mesarch\`, and the cases are:" >&2
    compgen -A function case_ | sed 's/^case_//'
    exit 2
  fi

  programs=$(realpath "$1")
  isolate "$@"
  PATH=$programs:$PATH
  "case_$2"
}

# needs NAME VERSION: lets `isolate` run tests/third-party/NAME.sh, which installs a program in the folder ${third_party[NAME]}.
needs() { third_party[$1]=${repository:?}/target/clients/$1-$2; }

# isolate "$@": runs the script again in new namespaces. Returns only there, in the empty folder $work and with a trace.
isolate() {
  if [[ $$ != 1 ]]; then
    _install_third_party
    work=$(mktemp --directory)
    export work
    trap _clean_up EXIT
    "${in_new_namespaces[@]}" --net bash "$0" "$@" &
    wait $!
    exit
  fi

  # shellcheck disable=SC2034 # Scripts find Node.js with it.
  callers_path=$PATH
  export PATH=/usr/bin:/usr/sbin:/bin HOME=$work PYTHONDONTWRITEBYTECODE=1
  unset "${!MESARCH_@}" "${!XDG_@}" "${!DOCKER_@}" http_proxy https_proxy HTTP_PROXY HTTPS_PROXY
  chmod 755 "$work"
  cd "$work" || exit

  mount -t tmpfs run /run
  ip link set lo up
  ip netns attach hub 1
  start_trace
}

# replace_etc NAME: replaces /etc/NAME with the standard input. Later writes to $work/NAME change it.
replace_etc() {
  cat >"$work/$1"
  mount --bind "$work/$1" "/etc/$1"
}

# first_process PID: prints the id of the first process in the namespaces of this `unshare`.
first_process() { tr -d ' ' <"/proc/$1/task/$1/children"; }

# The folders and the lock are those of `installed` in tests/support/script.rs.
_install_third_party() {
  local name clients=$repository/target/clients
  for name in "${!third_party[@]}"; do
    if [[ -e ${third_party[$name]}/ready ]]; then continue; fi
    mkdir -p "$clients"
    flock --close "$clients/lock" bash "$repository/tests/third-party/$name.sh" "${third_party[$name]}"
  done
}

_clean_up() {
  local job
  for job in $(jobs -pr); do kill -KILL "$(first_process "$job")" || true; done
  wait
  rm -rf "$work"

  # Control groups outlive namespaces, so scripts name theirs after $work. Groups of other tests may vanish during the search.
  find /sys/fs/cgroup -ignore_readdir_race -depth -type d -path "*/${work##*/}*" -delete || true
}
