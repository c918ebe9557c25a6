#!/usr/bin/env bash
# Runs an application that was written for Docker Compose alone, and checks what its containers see.
#
#   compose.sh PROGRAMS POSTGRES [COMPOSE]
#
# PROGRAMS has `mesarch`. The others are from the scripts in tests/third-party. With COMPOSE, Docker Compose runs the application
# instead of Mesarch, and must pass the same checks.
source "$(dirname "$0")/../../lab/isolate.sh"

postgres=$2
compose=${3:+$3/bin/docker-compose}
diagnose() {
  { set +x; } 9>/dev/null
  ((BASH_SUBSHELL == 0)) || return 0
  tail --lines=12 "$work"/*.log | cut -c 1-300
  if [[ $compose ]]; then
    timeout 10 "$compose" logs --tail=6 || true
  else
    for service in front app migrate db cache; do timeout 10 mesarch service logs papers/$service 2>&1 | tail --lines=6 | cut -c 1-300 || true; done
    for stack in papers swarm; do timeout 10 mesarch stack status $stack || true; done
  fi
  echo "failed in line $1"
}
trap 'diagnose $LINENO' ERR

mkdir -p papers/{nginx,scripts/lib}
cd papers
cat >compose.yml <<'END'
services:
  front:
    image: nginx
    restart: unless-stopped
    ports: ["8080:80"]
    volumes: ["./nginx:/etc/nginx/conf.d:ro"]
    depends_on: [app]
  app:
    image: app
    restart: unless-stopped
    command: /scripts/wait-for cache 6379 /scripts/serve
    user: "1000:1001"
    working_dir: /www
    hostname: papers-app
    env_file: app.env
    environment: { VERSION: "${VERSION}", RELAY_USER: "${RELAY_USER}", FORMAT: "{{ .Title }}" }
    volumes: ["./scripts:/scripts:ro", "uploads:/uploads:ro"]
    read_only: true
    tmpfs: [/tmp]
    init: true
    tty: true
    mem_limit: 6g
    pids_limit: 100
    ulimits: { nofile: 2000 }
    links: ["cache:by-link"]
    labels: [traefik.frontend.rule=Host:papers.example.org]
    depends_on:
      migrate: { condition: service_completed_successfully }
      seed: { condition: service_started }
      search: { condition: service_started, required: false }
  migrate:
    image: app
    env_file: app.env
    command: psql --command "CREATE TABLE IF NOT EXISTS versions (number int); INSERT INTO versions VALUES (${VERSION})"
    depends_on: { db: { condition: service_healthy } }
  db:
    image: postgres:17
    environment: { POSTGRES_PASSWORD: default }
    volumes: ["./data:/var/lib/postgresql/data"]
    healthcheck: { test: [CMD, psql, --username=postgres, --command=], interval: 1s, start_period: 2m }
  cache:
    image: app
    container_name: by-container
    hostname: by-hostname
    networks: { default: { aliases: [by-alias] } }
    command:
      - sh
      - -c
      - sleep 5; exec httpd -f -h /www -p $$(python3 -c 'import socket; print(socket.gethostbyname("cache"))'):6379
    init: true
    depends_on: { db: { condition: service_healthy } }
  seed:
    image: app
    command: sh -c 'chmod 777 /uploads; echo seeded >>/uploads/log'
    volumes: ["uploads:/uploads"]
  search: { image: missing, profiles: [extra] }
volumes: { uploads: }
END
echo 'services: { db: { environment: { POSTGRES_PASSWORD: overridden } } }' >compose.override.yml
echo VERSION=1 >.env
printf 'PGHOST=db\nPGUSER: postgres\nPGPASSWORD="overridden"\n' >app.env
cat >nginx/site.conf <<'END'
server {
  listen 80;
  resolver 127.0.0.11;
  set $app http://app:8000;
  location / { proxy_pass $app; }
}
END
cat >scripts/wait-for <<'END'
#!/bin/sh
until nc -w 1 "$1" "$2" -e true; do sleep 0.2; done
shift 2
exec "$@"
END
cat >scripts/serve <<'END'
#!/bin/sh
. /scripts/lib/facts >/tmp/facts 2>&1
exec httpd -f -h /tmp -p 8000
END
chmod 755 scripts/{wait-for,serve}
# Nothing here is repeated, so each dependency must be ready.
cat >scripts/lib/facts <<'END'
for name in cache by-container by-hostname by-alias by-link; do echo "$name: $(wget -q -O - http://$name:6379/)"; done
echo "versions: $(psql --no-align --tuples-only --command "SELECT string_agg(number::text, ',' ORDER BY number) FROM versions")"
echo "variables: $VERSION, [${RELAY_USER-unset}], $FORMAT"
echo "process: $(id -u):$(id -g) in $PWD on $(hostname)"
echo "uploads: $(cat /uploads/log)"
for folder in /scripts /uploads /var/run/postgresql /tmp; do echo "$folder: $(touch $folder/new 2>&1 | sed 's/.*: //' | grep . || echo writable)"; done
cd /sys/fs/cgroup
echo limits: $(cat memory.max memory/memory.limit_in_bytes pids.max pids/pids.max 2>/dev/null) $(ulimit -n)
END
expected() {
  cat <<END
cache: a page
by-container: a page
by-hostname: a page
by-alias: a page
by-link: a page
versions: $(seq --separator=, "$1")
variables: $1, [], {{ .Title }}
process: 1000:1001 in /www on papers-app
uploads: seeded
/scripts: Read-only file system
/uploads: Read-only file system
/var/run/postgresql: Read-only file system
/tmp: writable
limits: 6442450944 100 2000
END
}
facts() { curl --silent --show-error --fail --max-time 5 http://10.0.0.11:8080/facts; }
check() {
  eventually prints "variables: $1" facts
  diff <(expected "$1") <(facts)
}
cd "$work"

mount -t tmpfs run /run
ip link set lo up
machine a1 10.0.0.11/24
ip address add 10.0.0.1/24 dev to-a1
export DOCKER_HOST=unix://$work/docker.sock
nsenter --net=/run/netns/a1 dockerd "--data-root=$work/docker" "--host=$DOCKER_HOST" --insecure-registry=10.0.0.0/24 >>docker.log 2>&1 &

# All images share one layer. Like the official one, that of PostgreSQL starts as root, and gives the folder to the server's user.
cp --archive "$postgres/root" layer
mkdir -p layer/{etc/nginx/conf.d,var/lib/nginx,var/log/nginx}
cat >layer/bin/as-postgres <<'END'
#!/bin/sh -e
chown postgres /var/lib/postgresql/data
chmod 700 /var/lib/postgresql/data
exec su postgres -c 'exec entrypoint postgres'
END
chmod 755 layer/bin/as-postgres
echo 'daemon off; user root; pid /tmp/pid; events {} http { include conf.d/*.conf; }' >layer/etc/nginx/nginx.conf
echo 'the folder of the project must hide this file' >layer/etc/nginx/conf.d/default.conf
cp /usr/sbin/nginx layer/bin
ldd /usr/sbin/nginx | grep -o '/[^ ]*' | xargs cp --parents --dereference --target-directory=layer
eventually docker version >/dev/null
tar -c -C layer . | docker import --change 'ENV PATH=/bin:/usr/bin' - app >/dev/null
docker create --name=base app true >/dev/null
docker commit --change 'CMD ["nginx"]' base nginx >/dev/null
docker commit --change 'CMD ["as-postgres"]' --change 'VOLUME /var/lib/postgresql/data' base postgres:17 >/dev/null
cd papers

if [[ $compose ]]; then
  for version in 1 2; do
    # Unlike Mesarch, `up` runs each ended container again.
    selection=()
    ((version == 1)) || selection=(--no-deps migrate app)
    VERSION=$version "$compose" up --detach "${selection[@]}"
    check $version
  done
  exit
fi

mesarch master --node-id=1 --listen=10.0.0.1:5050 --data-dir="$work/m1" --bootstrap --bootstrap-wait=0s 2>>"$work/master.log" &
export MESARCH_CONFIG=$work/admin.toml
eventually test -e "$work/m1/security/ca.pem"
eventually cp "$work/m1/security/admin.toml" "$work/admin.toml"
token=$(mesarch join-token create agent)
nsenter --net=/run/netns/a1 mesarch agent --listen=10.0.0.11:5051 --hostname=node1 --work-dir="$work/a1" --no-limits \
  --resources='cpus:4;mem:4096' --docker-socket="$work/docker.sock" --join="$token" 2>>"$work/agent.log" &
eventually prints 'node1 .*active' mesarch get agents

: The application runs at the first attempt.
mesarch stack deploy --timeout=2m >"$work/deploy.log" 2>&1
if grep ': failed' "$work/deploy.log"; then false; fi
prints 'no route in Traefik' cat "$work/deploy.log"
check 1

: PostgreSQL exits with 0 after docker stop, and has not completed.
docker stop "$(docker ps --quiet --filter ancestor=postgres:17)"
eventually prints 'stopped through the Docker Engine' mesarch stack status papers -o json
eventually mesarch exec --no-stdin papers_db.1 psql --username=postgres --command='TABLE versions'

: The changed migration runs before the new app, and the seed does not run again.
VERSION=2 mesarch stack deploy --detach >"$work/deploy.log" 2>&1
prints 'stop first' cat "$work/deploy.log"
check 2

: The templates and constraints of Swarm work, and only pull_policy always follows a tag.
cd "$work"
registry=10.0.0.1:5000
echo "{ version: 0.1, http: { addr: '$registry' }, storage: { filesystem: { rootdirectory: $work/registry } } }" >registry.yml
docker-registry serve registry.yml >registry.log 2>&1 &
bash "$repository/tests/system/docker/engine.sh" prepare "$work"
push() {
  tar -C root -c . | docker import --change "ENV PATH=/bin BUILD=$1" - $registry/box >/dev/null
  eventually docker push --quiet $registry/box
  docker rmi $registry/box >/dev/null
}
cat >swarm.yml <<END
name: swarm
x-box: &box
  image: $registry/box
  init: true
  command: sh -c 'echo "\$\$(hostname) on \$\$NODE has build \$\$BUILD"; sleep 600'
  hostname: "{{.Service.Name}}-{{.Task.Slot}}"
  environment: { NODE: "\${PREFIX:-agent}-{{.Node.Hostname}}" }
  deploy:
    update_config: { monitor: 0s }
    placement: { constraints: [node.platform.os == linux, node.platform.arch == $(uname -m)] }
services:
  newest: { <<: *box, pull_policy: always }
  pinned: { <<: *box }
END
for build in 1 2; do
  push $build
  mesarch stack deploy swarm.yml --timeout=1m >deploy.log 2>&1
  eventually prints "swarm_newest-1 on agent-node1 has build $build" mesarch service logs swarm/newest
done
prints "$registry/box@sha256:" cat deploy.log
# shellcheck disable=SC2016 # The container expands the variable.
prints 'has build 1' mesarch exec --no-stdin swarm_pinned.1 sh -c 'echo has build $BUILD'

: A wrong tag leaves the old container running.
containers() { docker ps --quiet --filter label=com.docker.compose.project=swarm | sort; }
before=$(containers)
[[ $before ]]
sed --in-place "s|image: $registry/box|&:mistyped|" swarm.yml
if mesarch stack deploy swarm.yml --timeout=1m >deploy.log 2>&1; then false; fi
prints "cannot pull the image $registry/box:mistyped" cat deploy.log
[[ $(containers) == "$before" ]]
