#!/usr/bin/env bash
# Members of teams deploy containers with private images and volumes, and try to become root on the agent.
# shellcheck disable=SC2016 # Containers and tasks expand the variables in their commands.
source "$(dirname "$0")/../../lab/lab.sh"
needs postgres 2

shop=$repository/ops/examples/shop
export IMAGE=$registry/shop/web:1

in_db() { alice exec --no-stdin shop_db.1 "$@"; }
sql() { in_db psql --username=postgres --no-align --tuples-only --command="$1"; }
inside() { alice exec --no-stdin tools_box.1 sh -c "$1"; }

# Sends a call to the agent with a token, and prints the status of the response.
call() {
  curl --silent --insecure --max-time 20 --output call.out --write-out '%{http_code}' --header "Authorization: Bearer $1" \
    --header 'Content-Type: application/json' --header 'Accept: application/recordio' --header 'Message-Accept: application/json' \
    --data "$2" https://10.0.0.11:5051/api/v1 || true
}

# Writes a stack with the service `box`, which has these further fields.
box() {
  echo "{ name: $1, services: { box: { image: box, init: true, command: sleep 600, deploy: { update_config: { monitor: 0s } }, $2 } }, ${3:-} }" >"$1.yml"
}

# The engine gets its settings from the file $1. daemon.json has those of the installation guide.
set_up() {
  prepare_user_namespaces
  add_lan 1 1
  start_engine 1 --config-file="$work/$1"
  bootstrap start_master
  use_engine 1
  with_join_token start_agent 1
  add_teams
  allow_agent_network shop blog
  await_agents 1
}

import_box() {
  busybox_root root
  mknod --mode=666 root/device c 1 5
  mkdir root/hidden
  touch root/hidden/of-image
  tar -c -C root . | import_image 1 box
}

start_private_registry() {
  echo 'ci:$2b$04$abcdefghijklmnopqrstuu7govE5p0NSk1WUEk5C2Qm3hpPC6VJ66' >htpasswd
  REGISTRY_AUTH=htpasswd REGISTRY_AUTH_HTPASSWD_REALM=test REGISTRY_AUTH_HTPASSWD_PATH=$work/htpasswd start_registry
  eventually docker --config=pusher login --username=ci --password=pass:word "$registry"
}

push_private_shop_image() {
  postgres_archive | import_image 1 postgres:17 'CMD ["as-postgres"]'
  docker create --name base postgres:17 >/dev/null
  docker commit --change 'CMD ["python3", "/shop.py"]' base "$IMAGE" >/dev/null

  : Only a registry that asks for a password has the image of the web service.
  start_private_registry
  docker --config=pusher push --quiet "$IMAGE"
  docker rmi "$IMAGE" >/dev/null
  prints "mesarch registry login $registry" alice run "--image=$IMAGE" true
  echo pass:word | alice registry login "$registry" --username=ci
}

check_refusals() {
  : A refusal names each service and field, and the volumes of other teams are out of reach.
  cat >greedy.yml <<'END'
name: greedy
services:
  one: { image: box, privileged: true, devices: [/dev/kvm] }
  two: { image: box, volumes: ["theirs:/data"] }
volumes: { theirs: { external: true, name: shop.shop_data } }
END
  prints 'services.one: .*devices (/dev/kvm), privileged' bob stack deploy greedy.yml --yes
  prints 'services.two: .*volumes (shop.shop_data)' bob stack deploy greedy.yml --yes
  prints 'an administrator can grant it' bob stack deploy greedy.yml --yes
}

# PostgreSQL would take a killed child for a crash, and restart all its processes.
check_postgres_inherits_no_child() {
  local checkpointer="SELECT pid FROM pg_stat_activity WHERE backend_type = 'checkpointer'" before
  local hang='if rm /dev/shm/hang; then sleep 613; exit 1; fi; touch /dev/shm/checked'
  sed "s|test: \(pg_isready[^,]*\)|interval: 1s, timeout: 5s, retries: 9, test: '$hang; \1'|" "$shop/compose.yml" >hanging.yml
  alice stack deploy hanging.yml --yes --timeout=3m
  prints '^postgres$' in_db cat /proc/1/comm
  before=$(sql "$checkpointer")

  : A check that times out leaves no child to PostgreSQL.
  in_db touch /dev/shm/hang
  eventually in_db test ! -e /dev/shm/hang
  in_db rm /dev/shm/checked
  eventually in_db test -e /dev/shm/checked
  eventually lacks '^sleep 613' ps -e -o args
  prints "^$before\$" sql "$checkpointer"

  : Neither does a session that is cut off.
  in_db sh -c 'sleep 612 & while echo; do sleep 1; done' | head --lines=1 || true
  eventually lacks 'sleep 612' ps -e -o args
  prints "^$before\$" sql "$checkpointer"
}

case_a_member_deploys_the_shop_with_a_private_image_and_owns_its_data() {
  echo '{}' >defaults.json
  set_up defaults.json
  openssl rand -hex 16 | alice secret set shop/db-password -

  : Without user namespaces, the plan names the setting.
  eventually prints 'a team needs user namespaces.*userns-remap' alice stack plan "$shop/compose.yml"

  : The engine gets the settings from the installation guide.
  stop_server docker1 || true
  start_engine 1 --config-file="$work/daemon.json"
  await_engine 1
  push_private_shop_image

  : A member deploys the example as it is.
  eventually prints 'its data shop.shop_data starts empty, probably on node1' alice stack plan "$shop/compose.yml"
  alice stack deploy "$shop/compose.yml" --yes --timeout=3m
  eventually http --data 'a book' http://10.0.0.11:8000
  check_postgres_inherits_no_child

  : The warning about a second writer comes before the request, which the masters refuse here.
  prints 'the command shares shop.shop_data' alice service run shop/db -e MESARCH_RESERVED=1 -- true
  alice service scale shop/web 0 --detach
  prints 'a book' sql 'SELECT item FROM orders'
  prints 'shop.shop_data .*node1' alice stack volume list shop

  : Its data outlasts the instance.
  alice service scale shop/db 0
  alice service scale shop/db 1
  eventually prints 'a book' sql 'SELECT item FROM orders'

  check_refusals

  : The agent notices that the data of a team is lost, and the team can delete the volume.
  alice service scale shop/db 0
  find "$(docker volume inspect --format '{{.Mountpoint}}' shop.shop_data)" -mindepth 1 -delete
  alice service scale shop/db 1 --detach
  eventually prints 'shop.shop_data had files at its last use' alice stack status shop
  alice stack rm shop --yes
  eventually alice stack volume rm shop shop.shop_data --yes
  lacks shop_data docker volume ls --quiet
}

check_options_without_rights() {
  # In the home folder itself, each file would need --allow.
  mkdir -p tools/{site/sub,notes}
  cd tools
  echo page >site/sub/index
  echo first >notes/line
  box tools 'volumes: ["./site:/www:ro", "./notes:/notes", "./notes:/view:ro", "./new:/hidden"],
  shm_size: 8m, tmpfs: [/cache], logging: { options: { max-size: 1m } }, cap_drop: [KILL],
  configs: [{ source: key, uid: "5", mode: "0400" }]' 'configs: { key: { content: swordfish } }'
  eventually alice stack plan tools.yml
  alice stack deploy tools.yml --yes

  prints '^0 5 swordfish$' inside 'echo $(id -u) $(stat -c %u /key) $(cat /key)'
  prints '^sub page first 0$' inside 'echo $(ls /www) $(ls /hidden) $(cat /www/sub/index /view/line) $(stat -c %u /notes/line)'
  prints 'Read-only' inside 'touch /www/new'
  prints 'Read-only' inside 'touch /view/new'

  inside 'echo own >/notes/line'
  echo changed | tee site/sub/index >notes/line
  prints 'later changes are not copied' alice stack deploy tools.yml --yes
  prints '^changed own$' inside 'echo $(cat /www/sub/index /view/line)'
  cd "$work"
}

case_a_member_does_not_become_root_on_the_agent() {
  set_up daemon.json
  import_box
  check_options_without_rights

  : Root in the container is not root on the agent.
  prints '^ *0  *[1-9][0-9]*  *65536$' inside 'cat /proc/self/uid_map'
  prints '^CapBnd: 00000000000005db NoNewPrivs: 1$' inside 'echo $(grep -e CapBnd -e NoNewPrivs /proc/self/status)'
  prints 'not permitted' inside 'touch $MESOS_SANDBOX/written && mknod $MESOS_SANDBOX/disk b 7 0'
  written=$(find "$work/a1" -name written)
  [[ $(stat --format=%u "$written") -gt 0 ]]
  prints 'Permission denied' alice run ls "$written"
  alice run sh -c 'for process in /proc/[0-9]*; do test ! -e $process/root/device || exit 1; done'

  : A member cannot attach to the session of an administrator who is root there.
  boss=$(mesarch user add boss --admin)
  carol=$(mesarch user add carol --team shop)
  session="{\"value\": \"root\", \"parent\": {\"value\": \"$(basename "$(dirname "$written")")\"}}"
  [[ $(call "$boss" "{\"type\": \"LAUNCH_NESTED_CONTAINER_SESSION\",
  \"launch_nested_container_session\": {\"container_id\": $session, \"command\": {\"value\": \"true\", \"user\": \"root\"}}}") == 200 ]]
  attach="{\"type\": \"ATTACH_CONTAINER_OUTPUT\", \"attach_container_output\": {\"container_id\": $session}}"
  [[ $(call "$boss" "$attach") == 200 ]]
  [[ $(call "$carol" "$attach") == 403 ]]

  : A member cannot enter a privileged container that an administrator has deployed for the team.
  box host "volumes: [\"$work/root:/host:ro\"]"
  mesarch stack deploy --team blog host.yml --allow privileged:box
  prints '^ *0  *0 ' mesarch exec --no-stdin host_box.1 cat /proc/self/uid_map
  prints 'the container is privileged' bob exec --no-stdin host_box.1 id

  : Tasks of frameworks outside of teams keep the users of the machine.
  prints '^ *0  *0 ' mesarch run --image=box cat /proc/self/uid_map
}

case_a_consent_covers_only_the_service_that_the_administrator_has_seen() {
  set_up daemon.json
  import_box
  box cache 'volumes: ["scratch:/scratch"]' 'volumes: { scratch: { driver_opts: { type: tmpfs, device: tmpfs } } }'
  deploy=(mesarch stack deploy --team=blog cache.yml --yes)
  eventually prints 'add --allow privileged:box' "${deploy[@]}"
  prints 'type=tmpfs' "${deploy[@]}" --allow privileged:box

  : The same file and another scale need nothing.
  "${deploy[@]}"
  mesarch service scale cache/box 0

  : Other options need a new consent, and the plan shows them.
  sed --in-place 's|type: tmpfs|type: overlay, o: "lowerdir=/etc:/usr"|' cache.yml
  fails_with 'add --allow privileged:box' "${deploy[@]}"
  prints 'o=lowerdir=/etc:/usr' "${deploy[@]}"

  : Docker ignores the options for a name that exists, so the agent refuses that volume.
  docker volume create db_data
  box thief 'volumes: ["v:/v"]' 'volumes: { v: { name: db_data, driver_opts: { type: tmpfs, device: tmpfs } } }'
  mesarch stack deploy --team=blog thief.yml --allow privileged:box --detach
  eventually prints 'db_data exists with another' mesarch stack status thief

  : A member does not get the options that a name of the team has in Docker.
  docker volume create --opt=type=none --opt=o=bind --opt=device=/etc blog.etc
  box heir 'volumes: ["v:/v"]' 'volumes: { v: { name: blog.etc, external: true } }'
  bob stack deploy heir.yml --detach
  eventually prints 'blog.etc exists with another' bob stack status heir
}

# nfs_client_root FOLDER: creates a root file system with the programs of libnfs, which need no mount.
nfs_client_root() {
  local clients=(/usr/bin/nfs-cat /usr/bin/nfs-cp)
  busybox_root "$1"
  cp /etc/services "$1/etc/"
  { printf '%s\n' "${clients[@]}" && ldd "${clients[@]}" | grep --only-matching '[[:space:]]/[^ :]*'; } | sort --unique |
    xargs tar -c --dereference | tar -C "$1" -x
}

# The server exports the folder `export` to agent 1, and squashes root. Like the kernel's server, it requires a source port below 1024.
start_nfs_server() {
  cat >ganesha.conf <<END
NFS_CORE_PARAM { Protocols = 4; Bind_Addr = 10.0.0.1; Enable_NLM = false; Enable_RQUOTA = false; Enable_UDP = false; }
NFSv4 { Graceless = true; RecoveryRoot = $work/recovery; Only_Numeric_Owners = true; }
EXPORT {
  Export_Id = 1; Path = $work/export; Pseudo = /export; Squash = root_squash; PrivilegedPort = true; SecType = sys;
  FSAL { Name = VFS; }
  CLIENT { Clients = 10.0.0.11; Access_Type = RW; }
}
END
  spawn nfs hub ganesha.nfsd -F -L STDERR -f "$work/ganesha.conf" -p "$work/ganesha.pid"
}

case_a_container_does_not_pass_for_root_at_an_nfs_server() {
  set_up daemon.json
  nfs_client_root root
  tar -c -C root . | import_image 1 box

  # The server needs a file system with file handles.
  mkdir export
  mount -t tmpfs export export
  install --directory --owner=999 --group=999 --mode=700 export/shop
  echo 'all orders' | install --owner=999 --group=999 --mode=600 /dev/stdin export/shop/dump
  start_nfs_server
  read_dump=(nfs-cat 'nfs://10.0.0.1/export/shop/dump?version=4&uid=999&gid=999')

  : The server believes root on the agent, and no ordinary user.
  eventually prints 'all orders' at a1 "${read_dump[@]}"
  fails_with Failed at a1 setpriv --reuid=1000 --regid=1000 --clear-groups "${read_dump[@]}"

  : A container of a team reaches the server, but neither reads nor writes.
  eventually bob run --image=box -- nc -w 5 10.0.0.1 2049 -e true
  fails_with Failed bob run --image=box --time-limit=30s -- "${read_dump[@]}"
  fails_with Failed bob run --image=box --time-limit=30s -- nfs-cp /etc/passwd 'nfs://10.0.0.1/export/shop/new?version=4&uid=999&gid=999'
  [[ ! -e export/shop/new ]]
}

# large_stack NAME SCRIPT: writes a stack that needs more than half of the agent's memory.
large_stack() {
  echo "{ name: $1, services: { box: { image: box, command: [sh, -c, '$2'], stop_grace_period: 25s,
    deploy: { resources: { reservations: { memory: 3G } }, update_config: { monitor: 0s } } } } }" >"$1.yml"
}

# container_with TEXT: prints the id of the running container whose command has this text.
container_with() { docker ps --no-trunc --format '{{.ID}} {{.Command}}' | grep "$1" | cut --delimiter=' ' --fields=1; }

case_a_preempted_container_ends_in_its_grace_period_and_runs_again() {
  set_up daemon.json
  import_box
  large_stack borrower 'trap "sleep 4; exit 7" TERM; sleep 601 & wait'
  large_stack regular 'trap exit TERM; sleep 602 & wait'

  : The team borrows beyond its limit.
  mesarch team add blog --preemptible --limit mem:1024
  eventually bob stack plan --preemptible borrower.yml
  bob stack deploy --preemptible borrower.yml --yes
  eventually prints '^sleep 601' ps -e -o args
  victim=$(container_with 'sleep 601')

  : The victim exits by itself before the container of the other team starts.
  alice stack deploy regular.yml --yes
  regular=$(container_with 'sleep 602')
  events=$(docker events --since=10m --until=$((EPOCHSECONDS + 1)) --filter=event={start,die} --filter=container={"$victim","$regular"} \
    --format '{{.Action}} {{index .Actor.Attributes "exitCode"}}' | xargs)
  prints '^start die 7 start$' echo "$events"
  lacks '^sleep 601' ps -e -o args

  : The borrower returns when there is room.
  alice stack rm regular --yes
  eventually prints '^sleep 601' ps -e -o args
}

case_the_containers_of_a_teams_gang_talk_across_two_agents() {
  add_lan 1 2
  start_engine 1
  start_registry
  bootstrap start_master
  use_engine 1
  for node in 1 2; do with_join_token start_agent "$node" --insecure-registry="$registry"; done
  add_teams
  await_agents 1 2
  busybox_root root
  tar -c -C root . | import_image 1 "$registry/box"
  eventually docker push --quiet "$registry/box"

  # Each agent has room for one rank. Rank 0 serves a page until rank 1 has read it.
  gang=(alice run --gang --tasks=2 --cpus=3 --time-limit=2m "--image=$registry/box")
  script='if [ $MESARCH_GANG_RANK = 0 ]; then exec nc -l -p $MESARCH_GANG_PORT -e cat /www/index.html; fi
    until page=$(sleep 1 | nc $MESARCH_GANG_ADDRESS $MESARCH_GANG_PORT); do :; done
    echo $page as $(id -u) $(grep -e CapEff -e NoNewPrivs /proc/self/status)'

  : The permission for the network is necessary and sufficient.
  fails_with 'team add shop --agent-network' "${gang[@]}" true
  allow_agent_network shop
  prints 'a page as [1-9][0-9]* CapEff: 0* NoNewPrivs: 1' "${gang[@]}" -- sh -c "$script"

  : It does not open that network to Docker.
  fails_with run_privileged_containers "${gang[@]}" --runtime=docker true
}

case_an_administrator_runs_an_image_with_its_own_user() {
  set_up daemon.json
  busybox_root root
  install --directory --owner=472 --group=472 root/{data,anonymous}
  tar -c -C root . | import_image 1 box 'USER 472:472' 'VOLUME /anonymous'
  mkdir -p charts/seed
  cd charts
  echo first >seed/line

  : The user writes all its volumes and its sandbox, and reads its files.
  write='touch /data/file /anonymous/file /seed/line $MESOS_SANDBOX/file && cat /key'
  box charts 'volumes: ["data:/data", "./seed:/seed"], configs: [{ source: key, uid: "472", mode: "0400" }]' \
    'volumes: { data: {} }, configs: { key: { content: swordfish } }'
  mesarch stack deploy charts.yml --yes
  prints '^swordfish' mesarch exec --no-stdin charts_box.1 sh -c "$write"
  mesarch service run charts/box -- sh -c "$write"
  grep --quiet remapped "$(docker volume inspect --format '{{.Mountpoint}}' charts_data)/../mesarch-user-namespace"

  : An edit cannot give the volume to the users of the machine.
  sed --in-place 's/init: true/privileged: true/' charts.yml
  prints 'cannot write charts_.*remapped users' mesarch stack deploy charts.yml --yes
  cd "$work"
}

case_a_team_runs_an_image_that_the_engine_has_from_another_repository() {
  set_up daemon.json
  import_box
  start_private_registry
  echo pass:word | alice registry login "$registry" --username=ci

  for stage in staging production; do
    docker tag box "$registry/$stage"
    docker --config=pusher push --quiet "$registry/$stage"
  done
  alice run "--image=$registry/production" true
}

case_the_queue_of_a_team_at_its_limit_leaves_the_rest_to_other_teams() {
  add_lan 1 1
  bootstrap start_master
  with_join_token start_agent 1
  add_teams
  for team in shop blog; do mesarch team add "$team" --agent-network --limit cpus:2; done
  await_agents 1

  alice run --detach --cpus=2 --launch-timeout=1m sleep 600
  for _ in 1 2 3 4; do alice run --detach --cpus=2 sleep 600; done

  : The other team needs about 20 s for these tasks. Beside holds that keep its CPUs idle, it would need hours.
  MESARCH_CONFIG=bob.toml timeout 2m mesarch run --tasks=40 --cpus=1 sleep 1
}

run_case "$@"
