#!/usr/bin/env bash
# A member of a team that may only publish deploys the example `shop` with a private image, and tries to become root on the agent.
#
#   teams.sh PROGRAMS POSTGRES
#
# PROGRAMS has `mesarch`. POSTGRES is from the scripts in tests/third-party.
# shellcheck disable=SC2016 # Containers and tasks expand the variables in their commands.
source "$(dirname "$0")/../../lab/isolate.sh"

postgres=$2
diagnose() {
  { set +x; } 9>/dev/null
  ((BASH_SUBSHELL == 0)) || return 0
  tail --lines=8 ./*.log | cut -c 1-300
  for service in shop/db shop/web tools/box; do timeout 10 mesarch service logs $service 2>&1 | tail --lines=6 | cut -c 1-300 || true; done
  timeout 10 mesarch stack status shop || true
  echo "failed in line $1"
}
trap 'diagnose $LINENO' ERR

registry=10.0.0.1:5000
export DOCKER_HOST=unix://$work/docker.sock IMAGE=$registry/shop/web:1
start_engine() {
  nsenter --net=/run/netns/a1 dockerd "--config-file=$work/daemon.json" "--data-root=$work/docker" "--host=$DOCKER_HOST" \
    --insecure-registry=10.0.0.0/24 >>docker.log 2>&1 &
  engine=$!
  eventually docker version >/dev/null
}
alice() { MESARCH_CONFIG=$work/alice.toml mesarch "$@"; }
bob() { MESARCH_CONFIG=$work/bob.toml mesarch "$@"; }
get() { curl --silent --show-error --fail --max-time 20 "$@"; }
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

# The engine adds the user for `userns-remap` to this copy of /etc.
mkdir etc etc-work
mount -t overlay -o "lowerdir=/etc,upperdir=$work/etc,workdir=$work/etc-work" etc /etc
mount -t tmpfs run /run
ip link set lo up
machine a1 10.0.0.11/24
ip address add 10.0.0.1/24 dev to-a1
mesarch master --node-id=1 --listen=10.0.0.1:5050 --data-dir=m1 --bootstrap --bootstrap-wait=0s 2>>master.log &
export MESARCH_CONFIG=$work/admin.toml
eventually test -e m1/security/ca.pem
eventually cp m1/security/admin.toml admin.toml
echo '{}' >daemon.json
start_engine
token=$(mesarch join-token create agent)
nsenter --net=/run/netns/a1 mesarch agent --listen=10.0.0.11:5051 --hostname=node1 --work-dir=a1 \
  --resources='cpus:4;mem:4096' --docker-socket="$work/docker.sock" --join="$token" 2>>agent.log &
eventually prints 'node1 .*active' mesarch get agents
mesarch team add shop --publish
mesarch team add blog
mesarch user add alice --team shop --config >alice.toml
mesarch user add bob --team blog --config >bob.toml
openssl rand -hex 16 | alice secret set shop/db-password -
shop=$repository/ops/examples/shop

: Without user namespaces, the plan names the setting.
eventually prints 'a team needs user namespaces.*userns-remap' alice stack plan "$shop/compose.yml"

: The engine gets the settings from the installation guide.
kill -TERM $engine
wait $engine || true
block json how-to/install.md >daemon.json
start_engine
# Like the official image, this one starts as root, and gives the folder to the server's user.
mkdir -p layer/bin
cp "$shop/web/shop.py" layer
cat >layer/bin/as-postgres <<'END'
#!/bin/sh -e
chown postgres /var/lib/postgresql/data
chmod 700 /var/lib/postgresql/data
exec su postgres -c 'exec entrypoint postgres'
END
chmod 755 layer/bin/as-postgres
tar -c -C "$postgres/root" . -C "$work/layer" ./bin/as-postgres ./shop.py | docker import --change 'ENV PATH=/bin:/usr/bin' \
  --change 'CMD ["as-postgres"]' - postgres:17 >/dev/null
docker create --name base postgres:17 >/dev/null
docker commit --change 'CMD ["python3", "/shop.py"]' base "$IMAGE" >/dev/null
bash "$repository/tests/system/docker/engine.sh" prepare "$work"
mknod --mode=666 root/device c 1 5
mkdir root/hidden
touch root/hidden/of-image
tar -C root -c . | docker import --change 'ENV PATH=/bin' - box >/dev/null

: Only a registry that asks for a password has the image of the web service.
echo 'ci:$2b$04$abcdefghijklmnopqrstuu7govE5p0NSk1WUEk5C2Qm3hpPC6VJ66' >htpasswd
cat >registry.yml <<END
version: 0.1
http: { addr: "$registry" }
storage: { filesystem: { rootdirectory: $work/registry } }
auth: { htpasswd: { realm: test, path: $work/htpasswd } }
END
docker-registry serve registry.yml >registry.log 2>&1 &
eventually docker --config=pusher login --username=ci --password=pass:word $registry
docker --config=pusher push --quiet "$IMAGE"
docker rmi "$IMAGE" >/dev/null
prints "mesarch registry login $registry" alice run "--image=$IMAGE" true
echo pass:word | alice registry login $registry --username=ci

: A member deploys the example as it is.
eventually prints 'its data shop.shop_data starts empty on node1' alice stack plan "$shop/compose.yml"
alice stack deploy "$shop/compose.yml" --yes --timeout=3m
eventually get --data 'a book' http://10.0.0.11:8000

: The warning about a second writer comes before the request, which the masters refuse here.
prints 'the command shares shop.shop_data' alice service run shop/db -e MESARCH_RESERVED=1 -- true
alice service scale shop/web 0 --detach
sql() { alice exec --no-stdin shop_db.1 psql --username=postgres --no-align --tuples-only --command="$1"; }
prints 'a book' sql 'SELECT item FROM orders'
prints 'shop.shop_data .*node1' alice stack volume list shop

: Its data outlasts the instance.
alice service scale shop/db 0
alice service scale shop/db 1
eventually prints 'a book' sql 'SELECT item FROM orders'

: Options without rights need none, and root in the container is not root on the agent.
# In the home folder itself, each file would need --allow.
mkdir -p tools/{site/sub,notes}
cd tools
echo page >site/sub/index
echo first >notes/line
box tools 'volumes: ["./site:/www:ro", "./notes:/notes", "./notes:/view:ro", "./new:/hidden"],
  shm_size: 8m, tmpfs: [/cache], logging: { options: { max-size: 1m } }, cap_drop: [KILL],
  configs: [{ source: key, uid: "5", mode: "0400" }]' 'configs: { key: { content: swordfish } }'
alice stack deploy tools.yml --yes
inside() { alice exec --no-stdin tools_box.1 sh -c "$1"; }
prints '^0 5 swordfish$' inside 'echo $(id -u) $(stat -c %u /key) $(cat /key)'
prints '^sub page first 0$' inside 'echo $(ls /www) $(ls /hidden) $(cat /www/sub/index /view/line) $(stat -c %u /notes/line)'
prints 'Read-only' inside 'touch /www/new'
prints 'Read-only' inside 'touch /view/new'
inside 'echo own >/notes/line'
echo changed | tee site/sub/index >notes/line
prints 'later changes are not copied' alice stack deploy tools.yml --yes
prints '^changed own$' inside 'echo $(cat /www/sub/index /view/line)'
cd "$work"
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

: A member cannot enter a privileged container that an administrator has deployed for the team.
box host "volumes: [\"$work/layer:/host:ro\"]"
mesarch stack deploy --team blog host.yml --yes
prints '^ *0  *0 ' mesarch exec --no-stdin host_box.1 cat /proc/self/uid_map
prints 'the container is privileged' bob exec --no-stdin host_box.1 id

: Containers outside of teams keep the users of the machine.
prints '^ *0  *0 ' mesarch run --image=box cat /proc/self/uid_map

: The agent notices that the data of a team is lost, and the team can delete the volume by its key.
alice service scale shop/db 0
find "$(docker volume inspect --format '{{.Mountpoint}}' shop.shop_data)" -mindepth 1 -delete
alice service scale shop/db 1 --detach
eventually prints 'the data of shop.shop_data is missing or empty' alice stack status shop
alice stack rm shop --yes
eventually alice stack volume rm shop data --yes
lacks shop_data docker volume ls --quiet

: A team runs an image that the engine also has from another repository of a registry without TLS.
for stage in staging production; do
  docker tag box $registry/$stage
  docker --config=pusher push --quiet $registry/$stage
done
alice run --image=$registry/production true
