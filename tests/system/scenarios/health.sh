#!/usr/bin/env bash
# Runs each kind of check with a real Docker Engine, and lets servers hang while they accept connections.
source "$(dirname "$0")/../../lab/lab.sh"

# The first task of each slot.
declare -A tasks

# Prints a field of a slot: field STACK SERVICE.SLOT NAME
field() {
  mesarch stack status "$1" -o json | python3 -c 'import json, sys
name, number = sys.argv[1].split(".")
for service in json.load(sys.stdin)["services"]:
    for slot in service["slots"]:
        if service["name"] == name and slot["task_id"].split(".")[1:2] == [number]: print(slot[sys.argv[2]])' "$2" "$3"
}

is() { [[ $(field "$1" "$2" state) == "$3" ]]; }
is_replaced() { is shop "$1" ready && [[ $(field shop "$1" task_id) != "${tasks[$1]}" ]]; }
# `killall` fails if the process for one connection has just ended. The callers check the effect of the signal.
signal_server() { mesarch exec --no-stdin "shop_$1" killall "-$2" httpd || true; }
all_answer() { for _ in {1..10}; do curl --silent --fail --max-time 5 --output /dev/null http://10.0.0.11:81/ || return; done; }

# Only the image `checked` has a HEALTHCHECK. Both serve on the port 8080.
import_images() {
  mkdir -p root/bin root/www
  cp /bin/busybox root/bin/
  for name in sh sleep httpd wget killall; do ln -s busybox "root/bin/$name"; done
  echo page >root/www/index.html
  # The first process of a container would ignore SIGSTOP from inside.
  printf '#!/bin/sh\nhttpd -p 8080 -h /www\nexec sleep 600\n' >root/bin/serve
  chmod 755 root/bin/serve

  tar -c -C root . | import_image 1 plain:1 'CMD ["serve"]'
  tar -c -C root . | import_image 1 checked:1 'CMD ["serve"]' \
    'HEALTHCHECK --interval=1s --timeout=3s --retries=2 --start-period=10m CMD ["wget", "-qO-", "http://127.0.0.1:8080/"]'
}

set_up() {
  add_lan 1 1
  start_engine 1
  bootstrap start_master
  use_engine 1
  import_images
  with_join_token start_agent 1 --no-limits
  await_agents 1

  cat >shop.yml <<'END'
name: shop
x-mesarch: { user: root }
x-policy: &policy { replace_unhealthy_after: "${DELAY}", shutdown_delay: 0s }
x-service: &service { stop_grace_period: 0s, deploy: { update_config: { monitor: 0s } }, x-mesarch: *policy }
services:
  web: { <<: *service, image: "checked:1", ports: ["81:8080"], deploy: { replicas: 2, update_config: { monitor: 0s } } }
END
}

case_an_instance_that_hangs_loses_its_traffic_and_is_replaced_later() {
  set_up
  cat >>shop.yml <<'END'
  http: { <<: *service, image: "plain:1", ports: [8080], x-mesarch: { <<: *policy, check: { http: / } } }
  proxy: { <<: *service, image: "plain:1", ports: [8000, 8080], healthcheck: { interval: 200ms } }
  idle: { <<: *service, image: "plain:1", command: sleep 600 }
  disabled: { <<: *service, image: "checked:1", command: sleep 600, healthcheck: { disable: true } }
END
  cat >late.yml <<'END'
name: late
x-mesarch: { user: root }
services:
  db: { image: "checked:1", command: sleep 600, healthcheck: { start_interval: 100ms } }
END
  mesarch stack deploy late.yml --yes --detach
  eventually prints 'pass the HEALTHCHECK of its image' field late db.1 reason

  # Every instance becomes ready, and each service that uses the check of its image says so once.
  DELAY=never mesarch stack deploy shop.yml --yes --timeout=3m 2>&1 | tee deploy.log
  [[ $(grep --only-matching '[a-z]*: uses the HEALTHCHECK' deploy.log | cut -d: -f1 | sort | xargs) == web ]]
  # The engine runs no check itself.
  lacks health docker ps --format '{{.Status}}'
  for slot in web.1 web.2 http.1 proxy.1; do tasks[$slot]=$(field shop $slot task_id); done
  eventually all_answer

  for slot in http.1 web.1; do signal_server $slot STOP; done
  signal_server proxy.1 KILL
  for slot in proxy.1 web.1 http.1; do eventually is shop $slot unhealthy; done
  eventually all_answer

  # The check of `db` has failed all this time, within the start period of its image.
  is late db.1 starting
  mesarch exec --no-stdin late_db.1 sh -c 'httpd -p 8080 -h /www </dev/null >/dev/null 2>&1'
  eventually is late db.1 ready

  # A new delay replaces no healthy instance, and none that has only the check of its ports.
  for slot in "${!tasks[@]}"; do [[ $(field shop "$slot" task_id) == "${tasks[$slot]}" ]]; done
  DELAY=1s mesarch stack deploy shop.yml --yes --detach
  for slot in web.1 http.1; do eventually is_replaced $slot; done
  for slot in web.2 proxy.1; do [[ $(field shop $slot task_id) == "${tasks[$slot]}" ]]; done
  is shop proxy.1 unhealthy
}

case_a_paused_container_is_unhealthy_until_it_continues() {
  set_up
  DELAY=never mesarch stack deploy shop.yml --yes --timeout=3m
  for slot in web.1 web.2; do tasks[$slot]=$(field shop $slot task_id); done

  # The engine refuses commands in a paused container. A check that is frozen with it would delay the result by 30 s.
  # shellcheck disable=SC2016 # The container expands the variable.
  paused=$(mesarch exec --no-stdin shop_web.2 sh -c 'echo $MESOS_CONTAINER_NAME')
  read -r < <(timeout 30 docker events --filter "container=$paused" --filter event=exec_die)
  docker pause "$paused"
  eventually is shop web.2 unhealthy
  eventually prints 'is paused' field shop web.2 reason
  docker unpause "$paused"
  eventually is shop web.2 ready

  # The instance has recovered, so it gets the traffic, and a new delay replaces only the other one.
  signal_server web.1 KILL
  eventually is shop web.1 unhealthy
  eventually all_answer
  DELAY=1s mesarch stack deploy shop.yml --yes --detach
  eventually is_replaced web.1
  [[ $(field shop web.2 task_id) == "${tasks["web.2"]}" ]]
}

case_a_migration_that_outlasts_its_check_is_neither_killed_nor_rolled_back() {
  set_up
  cat >shop.yml <<'END'
name: shop
x-mesarch: { user: root }
services:
  db:
    image: plain:1
    command: [sh, -c, "echo ${VERSION} >>/data/starts; echo >/data/format-1; exec sleep 600"]
    healthcheck: { test: [CMD, sh, -c, "test -e /data/format-${VERSION}"], interval: 200ms, retries: 5 }
    volumes: ["data:/data"]
    stop_grace_period: 0s
    deploy: { update_config: { monitor: 0s } }
volumes: { data: {} }
END
  VERSION=1 mesarch stack deploy shop.yml --yes --timeout=2m
  VERSION=2 fails_with 'is paused.*mesarch stack resume shop.*mesarch stack rollback shop' mesarch stack deploy shop.yml --yes --timeout=2m

  : The migration ends, and the rollout completes by itself.
  mesarch exec --no-stdin shop_db.1 sh -c 'echo >/data/format-2'
  eventually prints '^shop .* running ' mesarch stack list
  [[ $(mesarch exec --no-stdin shop_db.1 busybox cat /data/starts | xargs) == '1 2' ]]
}

run_case "$@"
