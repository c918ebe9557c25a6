#!/usr/bin/env bash
# Runs PostgreSQL with each kind of local data.
#
# All databases begin on node1. The idle node2 has a Docker Engine, the image and an empty /srv/db of its own, so an instance would start
# there without its rows.
source "$(dirname "$0")/../../lab/lab.sh"
needs postgres 2

# Writes the start of shop.yml, and appends the standard input.
write_stack() {
  cat >shop.yml <<'END'
name: shop
x-mesarch: { user: root }
x-database: &database
  image: postgres:17
  environment: { POSTGRES_PASSWORD: secret, VERSION: "${VERSION}" }
  healthcheck: { test: [CMD, psql, --username=postgres, --command=], start_period: 2m, start_interval: 500ms }
  deploy: { update_config: { monitor: 0s }, restart_policy: { delay: 100ms } }
  x-mesarch: { backoff_max: 1s, deadline: 2m }
END
  cat >>shop.yml
}

start_worker() {
  mount --bind "disk$1" /srv
  start_engine "$1"
  start_agent "$@" --no-limits
}

set_up() {
  add_lan 1 2
  bootstrap start_master
  mkdir -p disk{1,2}/db
  for node in 1 2; do with_join_token boot "a$node" start_worker $node; done

  for node in 1 2; do
    await_engine $node
    postgres_archive | import_image $node postgres:17 'VOLUME /var/lib/postgresql/data' 'CMD ["as-postgres"]'
  done
  await_agents 1 2
}

deploy() { VERSION=$1 mesarch stack deploy shop.yml --yes --timeout=2m "${@:2}"; }
sql() { mesarch exec --no-stdin "shop_$1.1" psql --username=postgres --quiet --no-align --tuples-only --command="$2"; }
# A running server has this file, with the time of its start.
lock_files() { find disk1 a1 docker1/volumes -ignore_readdir_race -name postmaster.pid -exec head --lines=3 {} +; }

# Prints the service, state, host and task of each slot.
slots() {
  mesarch stack status shop -o json | python3 -c 'import json, sys
for service in json.load(sys.stdin)["services"]:
    for slot in service["slots"]: print(service["name"], slot["state"], slot["hostname"], slot["task_id"])'
}

# Deploys shop.yml, which has these services, and gives each database its first row.
create_databases() {
  services=("$@")
  mesarch deactivate node2
  deploy 1
  mesarch reactivate node2

  rows=deploy
  for service in "${services[@]}"; do sql "$service" "CREATE TABLE steps (id serial, name text); INSERT INTO steps (name) VALUES ('$rows')"; done
  slots >slots.seen
}

# Succeeds if each database has a ready instance on node1 that `survived` has not seen.
are_replaced() {
  slots >slots.now || return
  cat slots.now >&2
  (($(grep --count ' ready node1 ' slots.now) == ${#services[@]})) && ! grep --quiet --line-regexp --fixed-strings --file=slots.seen slots.now
}

# Checks that new instances have the rows of all earlier steps, and adds a row for the step $1.
survived() {
  eventually are_replaced
  cat slots.now >>slots.seen
  for service in "${services[@]}"; do
    found=$(sql "$service" "SELECT string_agg(name, ',' ORDER BY id) FROM steps; INSERT INTO steps (name) VALUES ('$1')")
    [[ $found == "$rows" ]]
  done
  rows+=,$1

  lacks node2 mesarch get tasks --all
  prints_nothing ls disk2/db
  prints_nothing engine 2 volume ls --quiet
}

restore_backup() {
  running=$(lock_files)
  kill_server m1
  mesarch snapshot restore backup --cluster-key=m1/security/cluster.key --data-dir=m2 --member=2=10.0.0.1:5052/5050
  install -D -m 600 m1/security/cluster.key m2/security/cluster.key
  spawn_master m2 hub 10.0.0.1 2

  tasks=$(cut -d' ' -f4 slots.now)
  for task in $tasks; do eventually prints "$task" mesarch get tasks -o name; done
  await_agents 2
  prints paused mesarch stack list
  # The masters refuse changes while they wait for agents that the backup lacks.
  VERSION=2 eventually mesarch stack plan shop.yml
  [[ -n $running && $(lock_files) == "$running" ]]
}

check_volume_list() {
  mesarch stack volume list shop >volumes
  for volume in 'shop_image@[0-9a-f]*' shop_docker-data shop:/srv/db; do
    prints "^$volume  *shop  *node1 .* [1-9][0-9.]* \?M" cat volumes
  done
  (($(grep --count node1 volumes) == ${#services[@]}))
}

check_second_stack_is_refused() {
  fails_with 'the stack shop.*add --allow data:second:/srv/db' deploy 2 --name=second
}

check_read_only_path() {
  write_stack <<'END'
services:
  reader: { <<: *database, volumes: ["/srv/site:/site:ro"] }
END
  VERSION=1 mesarch stack deploy shop.yml --yes --detach
  eventually prints '/srv/site does not exist on this agent' mesarch stack status shop
  mkdir disk2/site
  eventually prints 'reader ready node2' slots
  [[ ! -e disk1/site ]]
}

# Removes the stack and these volumes.
check_deletion() {
  fails_with 'is in use on node1' mesarch stack volume rm shop shop_docker-data --yes
  mesarch stack rm shop --yes
  for volume in "$@"; do eventually mesarch stack volume rm shop "$volume" --yes; done
  lacks node1 mesarch stack volume list
  prints_nothing engine 1 volume ls --quiet
  [[ -z $(find a1 docker1/volumes -name PG_VERSION) ]]
}

case_postgres_keeps_its_rows_with_each_kind_of_local_data() {
  set_up
  write_stack <<'END'
services:
  image: { <<: *database }
  named: { <<: *database, volumes: ["docker-data:/var/lib/postgresql/data"] }
  path: { <<: *database, volumes: ["/srv/db:/var/lib/postgresql/data"] }
volumes: { docker-data: {} }
END
  create_databases image named path

  mapfile -t processes < <(processes_named postgres)
  kill -KILL "${processes[@]}" || true
  survived crash

  power_off a1
  boot a1 start_worker 1
  survived reboot

  prints 'shop_docker-data.* stay down until .*--yes' mesarch drain node1 </dev/null
  prints 'is drained; the users of .*shop_docker-data' mesarch drain node1 --yes --wait --timeout=1m
  [[ -z $(processes_named postgres) ]]
  mesarch reactivate node1
  survived drain

  mesarch snapshot save backup
  deploy 2
  survived update

  restore_backup
  deploy 2
  survived restore

  mesarch stack rm shop --yes
  deploy 2
  survived removal

  check_volume_list
  check_second_stack_is_refused
  mapfile -t volumes < <(awk '/node1/ { print $1 }' volumes)
  check_deletion "${volumes[@]}"
  [[ -e disk1/db/PG_VERSION ]]
}

# Writes a stack whose database has the volume $1.
write_stack_with_volume() {
  write_stack <<END
services:
  db: { <<: *database, volumes: ["$1:/var/lib/postgresql/data"] }
volumes: { $1: {} }
END
}

case_a_change_that_puts_rows_at_risk_needs_consent() {
  set_up
  write_stack_with_volume db_data
  create_databases db
  mesarch snapshot save backup

  : A forgotten mount and a renamed volume are refused.
  write_stack <<<'services: { db: { <<: *database } }'
  fails_with 'add --allow data:shop_db_data' deploy 1
  write_stack_with_volume db-data
  fails_with 'add --allow data:shop_db_data' deploy 1
  [[ $(slots) == "$(<slots.seen)" ]]

  : Neither a rollback nor a restore returns to the old volume by itself.
  mesarch deactivate node2
  deploy 2 --allow data:shop_db_data
  sql db "CREATE TABLE steps (name text); INSERT INTO steps VALUES ('renamed')"
  fails_with 'add --allow data:shop_db-data' mesarch stack rollback shop --yes
  slots >slots.now
  restore_backup
  fails_with 'add --allow data:shop_db-data' mesarch stack resume shop --yes
  prints 'runs 1 task from after the backup' mesarch stack status shop

  : The agent remembers the newer volume after its instance has ended.
  engine 1 kill "$(engine 1 ps --quiet --filter=label=com.docker.compose.service=db)"
  eventually lacks "$(cut -d' ' -f4 slots.now)" mesarch get tasks -o name
  fails_with 'add --allow data:shop_db-data' mesarch stack resume shop --yes
  deploy 2
  eventually prints '^renamed$' sql db 'SELECT name FROM steps'
  mesarch stack rollback shop 1 --allow data:shop_db-data --timeout=2m
  eventually prints '^deploy$' sql db 'SELECT name FROM steps'

  : The file of a team does not get the files of the machine from an administrator.
  mesarch team add blog
  echo '{ name: blog, services: { db: { image: "postgres:17", volumes: ["/:/host:ro"] } } }' >blog.yml
  fails_with 'add --allow privileged:db' mesarch stack deploy blog.yml --team=blog --yes
  lacks blog mesarch stack list
}

case_anonymous_volumes_outlast_scaling_down_and_an_image_without_them() {
  set_up
  busybox_root notes
  mkdir notes/data
  tar -C notes -c . | import_image 1 notes:1 'VOLUME /data'
  tar -C notes -c . | import_image 1 notes:2
  write_stack <<'END'
services:
  notes:
    image: notes:${VERSION}
    command: [sleep, "1000"]
    restart: always
    stop_grace_period: 1s
    deploy: { replicas: 2, update_config: { monitor: 0s } }
END
  mesarch deactivate node2
  deploy 1
  mesarch reactivate node2
  mesarch exec --no-stdin shop_notes.1 sh -c 'echo first >/data/note'

  sed --in-place 's/replicas: 2/replicas: 1/' shop.yml
  deploy 2
  prints first mesarch exec --no-stdin shop_notes.1 cat /data/note
}

# Writes a stack whose database has the host path /srv/db, and the further mounts in $1.
write_stack_with_path() {
  write_stack <<END
services:
  db: { <<: *database, image: "postgres:\${VERSION}", volumes: ["/srv/db:/var/lib/postgresql/data"${1:+, $1}] }
END
}

has_first_row() { eventually prints '^deploy$' sql db 'SELECT name FROM steps'; }

case_a_database_in_a_host_path_keeps_its_rows() {
  : Both agents mount one file system, without --shared-path.
  mkdir disk1
  ln -s disk1 disk2
  set_up
  write_stack_with_path
  mesarch deactivate node2
  deploy 17
  mesarch reactivate node2
  sql db "CREATE TABLE steps (name text); INSERT INTO steps VALUES ('deploy')"

  : The old copy of a moved database is the same folder as the new one.
  mesarch service stop shop/db
  mesarch stack volume assign shop /srv/db node2 --yes
  mesarch service start shop/db
  eventually prints 'db ready node2' slots
  mesarch stack volume rm shop shop:/srv/db --agent node1 --yes >removal
  [[ -e disk1/db/PG_VERSION ]]
  prints 'on node1; its files stay there in /srv/db' cat removal
  lacks node1 mesarch stack volume list shop
  has_first_row

  : Without the current copy, only the operator makes the forgotten one the data.
  mesarch stack rm shop --yes
  fails_with 'the files stay in /srv/db' mesarch stack volume rm shop shop:/srv/db </dev/null
  eventually mesarch stack volume rm shop shop:/srv/db --yes
  power_off a2
  mesarch gone node2 --yes
  write_stack_with_path
  VERSION=17 mesarch stack deploy shop.yml --yes --detach
  eventually prints 'may be an old copy' mesarch stack status shop
  mesarch stack volume assign shop /srv/db node1 --yes
  has_first_row

  : A new VOLUME above the mount waits until the file lists it. The update rolls back.
  # Only a completed revision is a fallback, and the database answers before its rollout is complete.
  deploy 17
  engine 1 commit --change 'VOLUME /var/lib/postgresql' "$(engine 1 create postgres:17)" postgres:18
  fails_with 'new VOLUME at /var/lib/postgresql,.* .- /var/lib/postgresql. to' deploy 18
  has_first_row
  lacks shop_db engine 1 volume ls
  write_stack_with_path /var/lib/postgresql
  deploy 18
  has_first_row
}

case_a_database_without_its_volume_waits_for_the_operator() {
  set_up
  write_stack <<'END'
services:
  named: { <<: *database, volumes: ["docker-data:/var/lib/postgresql/data"] }
volumes: { docker-data: {} }
END

  : An engine without its socket may have an external volume, but holds up no new one.
  eventually test -e a2/meta/docker-engine
  mv docker2.sock hidden.sock
  mesarch deactivate node2
  echo '{ name: old, services: { db: { image: "postgres:17", volumes: ["old:/old"] } }, volumes: { old: { external: true } } }' >old.yml
  mesarch stack deploy old.yml --yes --detach
  eventually prints 'node2 may have its data old' mesarch stack status old
  mesarch stack rm old --yes
  deploy 1
  mv hidden.sock docker2.sock
  mesarch reactivate node2
  create_databases named

  # A restored folder has files, but only the operator knows that they are the right ones.
  mesarch service scale shop/named 0
  folder=docker1/volumes/shop_docker-data/_data
  mv "$folder" original
  cp --recursive --preserve=mode,ownership original "$folder"
  mesarch service scale shop/named 1 --detach
  eventually prints 'shop_docker-data is not the folder' mesarch stack status shop
  eventually prints 'shop_docker-data .* replaced' mesarch stack volume list shop
  mesarch stack volume assign shop shop_docker-data node1 --yes
  survived assignment

  mesarch service scale shop/named 0
  eventually engine 1 volume rm shop_docker-data
  mesarch service scale shop/named 1 --detach
  eventually prints 'shop_docker-data.*--empty' mesarch stack status shop
  lacks 'named ready' slots
  lacks shop_docker-data engine 1 volume ls
  prints_nothing engine 2 volume ls --quiet
  fails_with 'has no files on node2' mesarch stack volume assign shop shop_docker-data node2 --yes

  # An agent that has lost its work directory leaves such a container behind.
  engine 1 run --detach --interactive --rm --name=earlier --network=none --label=mesarch.data.agent=earlier \
    --volume=shop_docker-data:/var/lib/postgresql/data postgres:17 /bin/sh
  mesarch stack volume assign shop shop_docker-data node1 --empty --yes
  eventually prints 'docker stop earlier' mesarch stack status shop
  lacks 'named ready' slots
  engine 1 kill earlier
  eventually prints 'named ready node1' slots
  prints 'relation "steps" does not exist' sql named 'TABLE steps'

  check_deletion shop_docker-data
  check_read_only_path
}

# Starts an engine and an agent for which /srv is a shared file system.
start_sharing_worker() {
  start_engine "$1"
  await_engine "$1"
  postgres_archive | import_image "$1" postgres:17 'VOLUME /var/lib/postgresql/data' 'CMD ["as-postgres"]'
  with_join_token start_agent "$1" --no-limits --shared-path=/srv
}

server_count() { engine "$1" ps --quiet --filter=label=com.docker.compose.service=db | wc --lines; }

case_a_database_on_shared_data_never_gets_a_second_server() {
  add_lan 1 3
  bootstrap start_master
  mkdir -p nfs/db
  mount --bind nfs /srv
  start_sharing_worker 1
  await_agents 1
  write_stack <<'END'
services:
  db: { <<: *database, volumes: ["/srv/db:/var/lib/postgresql/data"] }
  backup:
    image: postgres:17
    command: [sleep, "1000"]
    restart: always
    stop_grace_period: 1s
    volumes: ["/srv/db:/source"]
    deploy: { update_config: { monitor: 0s } }
    x-mesarch: { ephemeral: true }
END
  deploy 1
  sql db "CREATE TABLE steps (id serial, name text); INSERT INTO steps (name) VALUES ('deploy')"

  : Neither another writer nor a flag allows a second replica.
  fails_with 'replicas_share_data: true' mesarch service scale shop/db 2 --allow data:shop:/srv/db --yes

  : A planned removal needs nobody.
  start_sharing_worker 2
  await_agents 2
  kill -USR1 "${pids[a1]}"
  wait "${pids[a1]}"
  eventually prints 'db ready node2' slots
  start_agent 1 --no-limits --shared-path=/srv
  await_agents 1
  prints 'node2.* is gone, but' mesarch gone node2 --yes
  eventually prints 'db ready node1' slots
  [[ $(server_count 2) == 0 ]]
  sql db "INSERT INTO steps (name) VALUES ('gone')"

  : The server of a dead agent keeps its data, also beyond the removal of its stack.
  start_sharing_worker 3
  await_agents 3
  kill_server a1
  prints 'mesarch stack resume shop --allow data:shop:/srv/db' mesarch gone node1 --yes
  mesarch stack rm shop --yes
  VERSION=1 mesarch stack deploy shop.yml --yes --detach
  eventually prints 'agent on node1 is gone.*--allow data:shop:/srv/db' mesarch status
  server=$(engine 1 ps --quiet --filter=label=com.docker.compose.service=db)
  engine 1 exec "$server" psql --username=postgres --command="INSERT INTO steps (name) VALUES ('abandoned')"
  [[ $(server_count 3) == 0 ]]

  engine 1 stop "$server"
  mesarch stack resume shop --allow data:shop:/srv/db --yes --timeout=2m
  eventually prints '^deploy,gone,abandoned$' sql db "SELECT string_agg(name, ',' ORDER BY id) FROM steps"
}

run_case "$@"
