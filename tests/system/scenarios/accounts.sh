#!/usr/bin/env bash
# Two members of one team have their own Unix accounts, and work in their own folders.
source "$(dirname "$0")/../../lab/lab.sh"
needs snakemake 9.27.2

# as USER COMMAND...: runs a command as a member would on a login node.
as() (
  cd "$work/home/$1"
  exec setpriv --reuid="$1" --regid="$1" --clear-groups env HOME="$PWD" MESARCH_CONFIG="$PWD/mesarch.toml" \
    PATH="$work/snakemake/bin:$work/bin:/usr/bin" "${@:2}"
)

add_members() {
  local user id=7000
  replace_etc passwd </etc/passwd
  replace_etc group </etc/group
  mesarch team add lab --agent-network

  # The members may have no access to the repository.
  mount --bind --mkdir "$(dirname "$(type -P mesarch)")" bin
  for user in ada ben; do
    id=$((id + 1))
    echo "$user:x:$id:$id::$work/home/$user:/bin/sh" >>passwd
    echo "$user:x:$id:" >>group
    install -d -m 700 -o "$user" -g "$user" "home/$user"
    mesarch user add "$user" --team lab --config | install -m 600 -o "$user" /dev/stdin "home/$user/mesarch.toml"
    mesarch user set "$user" --unix-user "$user"
  done
}

case_no_teammate_gets_the_account_of_a_member() {
  add_lan 1 1
  bootstrap start_master
  add_members
  with_join_token start_agent 1
  await_agents 1

  : Her jobs have her account, and open their files with its rights.
  prints '^ada$' as ada mesarch run whoami
  as ada mesarch run --retries 0 --workdir . --output result whoami
  prints '^ada ada$' stat --format='%U %G' home/ada/result
  fails_with 'Permission denied' as ben mesarch run --workdir "$work/home/ada" ls
  fails_with 'Permission denied' as ben mesarch run --output "$work/home/ada/result" true

  : A deployed file has the account of the team.
  echo '{ name: report, services: { id: { command: id -u, deploy: { mode: replicated-job } } } }' >report.yml
  as ada mesarch stack deploy "$work/report.yml"
  prints '^2[0-9]\{9\}$' as ada mesarch job logs report/id
  echo '{ name: own, x-mesarch: { user: ada }, services: { id: { command: id -u } } }' >own.yml
  fails_with 'Not authorized' as ada mesarch stack deploy "$work/own.yml"

  : A teammate can stop her job, but cannot run anything in it.
  local job
  job=$(as ada mesarch run --detach --launch-timeout=1m sleep 600)
  prints '^ada$' as ada mesarch exec --no-stdin sleep whoami
  fails_with 'Not authorized' as ben mesarch run --user ada whoami
  fails_with 'uthorized' as ben mesarch exec --no-stdin "${job}_task.0" whoami
  fails_with 'Not authorized' as ben mesarch job run "$job" -- whoami
  as ben mesarch job stop "$job"
  fails_with 'Not authorized' as ben mesarch job run "$job" -e LD_PRELOAD=/tmp/evil.so
  fails_with 'Not authorized' as ben mesarch job run "$job" --failed

  : Each account has one owner, and none is root.
  fails_with root mesarch user set ben --unix-user root
  fails_with 'has this Unix user already' mesarch user set ben --unix-user ada
  fails_with 'has this Unix user already' mesarch team add other --unix-user ada
  fails_with administrator as ben mesarch user set ben --unix-user nobody
  echo toor:x:0:0::/:/bin/sh >>passwd
  mesarch user set ben --unix-user toor
  fails_with 'has the id of "root"' as ben mesarch run whoami

  : An account that is taken away is lost at once.
  mesarch user set ada --unix-user ''
  fails_with 'Not authorized' as ada mesarch run --user ada whoami
}

case_two_members_run_snakemake_across_a_killed_leader() {
  local user runs=()
  add_lan 3 2
  bootstrap_three start_master
  add_members
  with_join_token start_agent 1
  with_join_token start_agent 2
  await_agents 1 2
  mount --bind --mkdir "${third_party["snakemake"]}" snakemake

  block python how-to/snakemake.md | sed "s|shell: \"|&until test -e $work/go; do sleep 0.2; done; |" >Snakefile
  block console how-to/snakemake.md | sed 's/^\$ snakemake/python -m snakemake/' >workflow.sh
  for user in ada ben; do
    install -o "$user" Snakefile "home/$user"
    as "$user" sh "$work/workflow.sh" >"$user.log" 2>&1 &
    runs+=($!)
  done

  eventually prints 'ada .*running' mesarch job list
  eventually prints 'ben .*running' mesarch job list
  kill_server "m$(leader)"
  touch go
  wait_for_all "${runs[@]}"

  for user in ada ben; do
    prints "^ *3 $user$" uniq --count "home/$user/all.txt"
  done
  prints '^8$' grep --count succeeded <(mesarch job list --all)
}

run_case "$@"
