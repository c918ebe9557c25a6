#!/usr/bin/env bash
# Starts the clusters that releases have recorded; see ../recordings/README.md.
source "$(dirname "$0")/../recordings/cluster.sh"

# Calls the function $1 with the files of each recording in the current folder. The function starts the server m1 and the machine a1.
for_each_recording() {
  local recording
  set_up
  export MESARCH_CONFIG=$work/admin.toml

  for recording in "$recordings"/*.tar.gz; do
    archive --extract --file="$recording"
    cp m1/security/admin.toml "$MESARCH_CONFIG"
    "$1"

    power_off a1
    kill_server m1
    find "$work/disk" -mindepth 1 -delete
  done
}

# Succeeds if a new task of a service runs, with the recorded fingerprint at the end of its id.
has_new_task() {
  local recorded running
  recorded=$(grep "^$1\." task-ids) || return
  running=$(mesarch get tasks --state=running -o name | grep "^$1\.") || return
  echo "recorded: $recorded, running: $running" >&2
  [[ $running != "$recorded" && ${running##*-} == "${recorded##*-}" ]]
}

check_instances() {
  local volume
  eventually has_new_task tools_plain
  eventually has_new_task shop_db
  [[ $(mesarch get agents -o name) == "$(<agent-id)" ]]

  [[ $(in_db sh -c "echo \$PASSWORD") == 'the stored secret' ]]
  [[ $(in_db cat /run/secrets/stored) == 'the stored secret' ]]
  [[ $(in_db cat /run/secrets/inline) == 'the inline secret' ]]
  for volume in named anonymous of-image; do
    [[ $(in_db cat "/$volume/file") == "data in $volume" ]]
  done
}

continue_cluster() {
  start_master 1
  eventually prints '^shop ' member stack list
  MESARCH_CONFIG=bob.toml mesarch stack list
  boot a1 start_worker

  : Only the checkpoint of the agent has the result of the job.
  job=$(grep ^tools_job task-ids)
  eventually prints "^$job .* finished " mesarch get tasks --all
  check_instances

  : The same files create no revision, and replace no instance.
  tasks=$(mesarch get tasks -o name)
  prints 'revision 1 is deployed' member stack deploy shop.yml --yes --timeout=2m
  prints 'revision 1 is deployed' mesarch stack deploy tools.yml --yes --timeout=2m
  [[ $(mesarch get tasks -o name) == "$tasks" ]]
}

restore_backup() {
  mv m1 lost
  mesarch snapshot restore backup --cluster-key=lost/security/cluster.key --data-dir=m1 --member=2=10.0.0.1:5052/5050
  install -D -m 600 lost/security/cluster.key m1/security/cluster.key
  spawn_master m1 hub 10.0.0.1 2
  eventually prints '^shop .*paused' member stack list
  boot a1 start_worker

  # The masters refuse changes while they wait for agents that the backup lacks.
  eventually member stack deploy shop.yml --yes --detach
  eventually mesarch stack deploy tools.yml --yes --detach
  check_instances
}

case_the_cluster_of_each_release_continues() { for_each_recording continue_cluster; }

case_the_backup_of_each_release_restores() { for_each_recording restore_backup; }

run_case "$@"
