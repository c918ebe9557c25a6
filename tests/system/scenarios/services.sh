#!/usr/bin/env bash
# Runs the stacks of ops/examples under load, behind the forwarder, HAProxy and Traefik.
source "$(dirname "$0")/service_cluster.sh"
needs traefik 3
needs postgres 2
needs prometheus any

hello=examples/command/compose.yml
shop=examples/shop/compose.yml

on_failure() { grep --no-messages failed requests.load | head; }
get() { http --insecure "$@"; }
discover() { get --header "Authorization: Bearer ${3:-$token}" "https://10.0.0.$1:5050/v1/discovery/$2"; }

start_load() {
  python3 "$repository/tests/system/scenarios/load.py" "$@" >requests.load &
  # shellcheck disable=SC2034 # `stop_server` uses it.
  pids[load]=$!
}

stop_load() {
  stop_server load
  cut -d' ' -f1,2 requests.load | sort | uniq --count
  if grep --max-count=20 ^failed requests.load; then false; fi
  (($(wc -l <requests.load) > 100))
}

is_clean() {
  [[ -z $(forwarders) ]] || return
  for node in 1 2 3; do
    lacks mesarch at "a$node" nft list tables || return
    [[ $(at "a$node" iptables-save -t mangle 2>&1) != *NFQUEUE* && ! -e a$node/forwarder.socket ]] || return
  done
}

set_up() {
  start_cluster
  cp -r "$repository/ops/examples" .
  mesarch ca show >examples/traefik/ca.pem
  token=$(mesarch user add traefik --metrics-only)
  mesarch team add blog --agent-network
  mesarch user add bob --team blog --config >bob.toml
}

deploy_hello() {
  mesarch team add blog --publish
  bob stack deploy $hello
  for node in 1 2 3; do prints 'version 1' get "http://10.0.0.1$node:8080"; done
}

start_traefik() {
  spawn traefik hub "${third_party[traefik]}/bin/traefik" --entrypoints.web.address=:81 --global.checknewversion=false \
    --providers.http.endpoint=https://masters:5050/v1/discovery/traefik \
    --providers.http.tls.ca=examples/traefik/ca.pem "--providers.http.headers.Authorization=Bearer $token" "$@"
}

start_proxies() {
  block haproxy how-to/service-network.md | sed 's/shop/hello/g; s/_3000/_8000/' >haproxy.cfg
  spawn haproxy hub haproxy -db -f haproxy.cfg
  start_traefik
  for port in 80 81; do eventually get --header 'Host: hello.example.org' "http://127.0.0.1:$port"; done
}

case_publishing_and_discovery_follow_permissions_and_suit_traefik() {
  set_up
  prints 'publish_services' bob stack deploy $hello
  deploy_hello
  prints 'another stack publishes 8080' mesarch stack deploy --name other $hello
  for node in 1 2 3; do prints 'version 1' get "http://10.0.0.1$node:8080"; done

  : Discovery shows only what the caller may see.
  [[ $(pick 'len(it)' discover 2 prometheus) == 2 ]]
  [[ $(discover 3 prometheus "$(mesarch user add nobody)") == '[]' ]]

  : Traefik accepts every key that a deploy accepts.
  start_proxies
  python3 "$repository/tests/system/scenarios/traefik_keys.py" "$repository/crates/core/services-core/src/traefik/keys.txt" >keys.yml
  bob stack deploy keys.yml
  eventually prints 418 get --header 'Host: last' http://127.0.0.1:81
  if grep -i panic traefik.log; then false; fi
  bob stack rm keys --yes
}

case_no_request_fails_behind_the_forwarder_haproxy_and_traefik() {
  set_up
  deploy_hello
  start_proxies

  : No request fails during an update, a failover and a drain.
  PAUSE=0.1 start_load GET hello.example.org http://10.0.0.1{1,2,3}:8080 http://127.0.0.1:{80,81}
  VERSION=2 bob stack deploy --detach $hello
  eventually prints 'stopping' bob stack status hello
  lost=$(leader)
  kill_server "m$lost"
  VERSION=2 bob stack deploy $hello
  start_dns_master "$lost"
  read -r drained _ <<<"$(agents_of hello web)"
  mesarch drain "node$drained" --yes --wait
  stop_load
  mesarch reactivate "node$drained"
  prints 'version 2' get http://127.0.0.1 --header 'Host: hello.example.org'

  : A connection outlives the agents and all masters, and a master without a leader gives no list.
  exec 8<>"/dev/tcp/10.0.0.1$drained/8080"
  for process in m1 m2 a1 a2 a3; do kill_server $process; done
  for node in 1 2 3; do start_agent $node; done
  eventually prints 503 discover 3 traefik
  kill_server m3
  printf 'GET / HTTP/1.0\r\n\r\n' >&8
  prints 'version 2' cat <&8
  prints 'version 2' get "http://10.0.0.1$drained:8080"
  for node in 1 2 3; do start_dns_master $node; done
  eventually prints 'No problems' mesarch status

  bob stack rm hello --yes
  eventually is_clean
  eventually prints 404 get --header 'Host: hello.example.org' http://127.0.0.1:81
}

case_a_forwarder_returns_after_a_crash_and_reports_a_port_in_use() {
  set_up
  mesarch team add blog --publish
  VERSION=2 bob stack deploy $hello
  for node in 1 2 3; do eventually prints 'version 2' get "http://10.0.0.1$node:8080"; done

  forwarders | xargs kill -KILL
  for node in 1 2 3; do eventually prints 'version 2' get "http://10.0.0.1$node:8080"; done

  spawn squatter a1 python3 -m http.server 9000
  eventually get http://10.0.0.11:9000 >/dev/null
  sed --in-place s/8080:/9000:/ $hello
  VERSION=2 bob stack deploy $hello
  eventually prints 'forwarder of node1 .* port 9000: Address already in use' mesarch doctor
  prints 'version 2' get http://10.0.0.12:9000

  bob stack rm hello --yes
  eventually is_clean
}

start_engines_with_images() {
  for node in 1 2 3; do start_engine $node; done
  for node in 1 2 3; do
    await_engine $node
    postgres_archive | import_image $node postgres:17 'USER postgres' 'ENTRYPOINT ["entrypoint"]' 'CMD ["postgres"]'
    engine $node create --name base postgres:17 >/dev/null
    for version in 1 2; do engine $node commit --change 'CMD ["python3", "/shop.py"]' base shop:$version >/dev/null; done
  done

  # The program needs only the dynamic loader.
  mkdir proxy
  cp -a "${third_party[traefik]}/bin/traefik" "${third_party[postgres]}"/root/lib* proxy
  tar -c -C proxy . | import_image 1 traefik:v3 'ENTRYPOINT ["/traefik"]'
}

deploy_shop_behind_traefik() {
  openssl rand -hex 16 | mesarch secret set shop/db-password -
  sed -i 's/replicas: 2/placement: { constraints: [node.hostname == node1] }/' examples/traefik/compose.yml
  printf '    extra_hosts: [masters=10.0.0.1, masters=10.0.0.2, masters=10.0.0.3]\n' >>examples/traefik/compose.yml
  MASTERS=masters TOKEN=$token mesarch stack deploy --detach examples/traefik/compose.yml --allow variable:TOKEN
  IMAGE=shop:1 mesarch stack deploy $shop
  eventually get --header 'Host: shop.example.org' https://10.0.0.12
  database=$(agents_of shop db)
}

update_drain_and_restart() {
  # Traefik needs only its labels.
  sed --in-place '/discovery: true/d' $shop
  IMAGE=shop:2 mesarch stack deploy $shop

  drained=$(agents_of shop web | tr ' ' '\n' | grep -v "$database" | tail -n 1)
  mesarch drain "node$drained" --yes
  eventually lacks "$drained" agents_of shop web
  eventually prints "web.* on node$drained: stopped" mesarch stack status shop
  mesarch reactivate "node$drained"

  for node in 1 2 3; do
    kill_server "a$node"
    sleep 1
    start_agent $node
    await_agents $node
  done
  kill_server "m$(leader)"
}

check_links() {
  : Links need the right to change the other stack, and the names of another team lead nowhere.
  mesarch stack deploy examples/nightly/compose.yml
  prints '1 row' mesarch job run nightly/report
  sed 's/^name: .*/name: theft/; /secret_env/d' examples/nightly/compose.yml >theft.yml
  prints 'may not change its stack' bob stack deploy theft.yml
  cat >blog.yml <<'END'
name: blog
services:
  site:
    image: shop:1
    command: httpd -f -p 8080 -h /www
    init: true
    ports: [8080]
    deploy: { update_config: { monitor: 1s } }
    x-mesarch: { discovery: true }
  reader: { image: shop:1, command: wget -q -O - site:8080, deploy: { mode: replicated-job }, depends_on: [site] }
END
  bob stack deploy blog.yml
  prints 'a page' bob service logs blog/reader

  for node in 1 2 3; do
    for block in $(at "a$node" nft list tables | sed -n 's/.*mesarch_//p'); do
      engine $node run --rm shop:1 sh -c "for last in 2 3; do pg_isready -t 2 -h 198.18.$((block % 64 * 4)).\$last; done" >>stranger.out || true
    done
    lacks :5432 at "a$node" ss --listening --tcp --numeric
  done
  grep --quiet 'no response' stranger.out
  if grep accepting stranger.out; then false; fi
}

prometheus_target() { pick "it['data']['activeTargets'][0]['labels']['instance']" get http://127.0.0.1:9090/api/v1/targets; }

check_discovery() {
  : HAProxy and Prometheus find a container without labels, with the settings from the docs.
  block haproxy how-to/service-network.md | sed 's/_3000._tcp.web.shop/_8080._tcp.site.blog/' >haproxy.cfg
  spawn haproxy hub haproxy -db -f haproxy.cfg

  block yaml how-to/service-network.md | sed -n '/^scrape_configs:/,$ { s/shop/blog/; s/.example.org//; p }' >prometheus.yml
  echo "$token" >prometheus.token
  cp examples/traefik/ca.pem .
  spawn prometheus hub "${third_party[prometheus]}/bin/prometheus" --config.file=prometheus.yml --storage.tsdb.path=samples

  eventually prints 'a page' get http://127.0.0.1
  target=$(eventually prometheus_target)
  prints 'a page' get "http://$target"
  for server in haproxy prometheus; do kill_server $server; done
}

check_lost_rules() {
  : The rule comes back after a firewall has deleted it.
  read -r web _ <<<"$(agents_of shop web)"
  at "a$web" nft list tables | grep mesarch_ | xargs nsenter "--net=/run/netns/a$web" nft delete
  eventually prints mesarch_ at "a$web" nft list tables

  : Containers get names while nft fails.
  cp /usr/sbin/nft real-nft
  # shellcheck disable=SC2016 # The generated script expands the variables.
  printf '#!/bin/sh\n! grep --quiet mesarch-forward /proc/$PPID/comm && exec %s "$@"\n' "$work/real-nft" >failing-nft
  chmod +x failing-nft
  mount --bind failing-nft /usr/sbin/nft
  eventually prints 'gives containers no names' mesarch doctor
  bob service restart blog/site
  eventually prints 'a page' bob exec blog_site.1 -- wget -q -O - tasks.site:8080
  umount --lazy /usr/sbin/nft
}

check_firewalls_are_reported() {
  at "a$database" nft 'add table t; add chain t in { type filter hook input priority 0; }; add rule t in tcp dport 5053 drop'
  forwarders | xargs kill -KILL
  eventually prints "cannot reach the forwarder at 10.0.0.1$database:5053" mesarch doctor

  at "a$database" nft 'flush chain t in; add rule t in iif mesarch0 ct state new drop'
  prints 'no response' mesarch exec shop_db.1 pg_isready -t 1 -h web
  eventually prints 'gets no connections from containers, so they resolve no names' mesarch doctor

  at "a$database" nft 'flush chain t in'
  for node in 1 2 3; do eventually get "http://10.0.0.1$node:8000" >/dev/null; done
}

# The steps share one case, because each needs the shop on three engines, whose start takes most of the time.
case_a_shop_with_its_database_loses_no_order_on_three_docker_engines() {
  set_up
  start_engines_with_images
  deploy_shop_behind_traefik

  : No request fails.
  PAUSE=0.5 start_load POST shop.example.org http://10.0.0.1{1,2,3}:8000 https://10.0.0.13
  update_drain_and_restart
  check_links
  stop_load
  check_discovery
  check_lost_rules

  : No order is lost.
  get http://10.0.0.11:8000 | sort >stored
  [[ -z $(cut -d' ' -f3 requests.load | sort | comm -23 - stored) ]]

  check_firewalls_are_reported
  for stack in nightly blog traefik shop; do mesarch stack rm $stack --yes --detach; done
  eventually is_clean
}

# Only forwarders reach `direct`, and only Traefik reaches `proxied`. All times are the defaults.
deploy_slow_servers() {
  cp "$repository/tests/system/scenarios/slow_server.py" .
  cat >slow.yml <<'END'
name: slow
x-server: &server
  image: shop:1
  entrypoint: [python3, /server.py]
  configs: [{ source: server, target: /server.py }]
services:
  direct:
    <<: *server
    environment: { VERSION: "${DIRECT}" }
    ports: ["8000:3000"]
    deploy: { replicas: 3 }
  proxied:
    <<: *server
    environment: { VERSION: "${PROXIED}" }
    ports: [3000]
    deploy:
      replicas: 3
      labels:
        traefik.http.routers.web.rule: Host(`slow.example.org`)
configs:
  server: { file: slow_server.py }
END
  DIRECT=$1 PROXIED=$2 mesarch stack deploy slow.yml
}

# Prints the least number of seconds between the retirement and the end of an instance of a service.
shortest_stop() {
  mesarch stack status slow -o json | python3 -c '
import json, sys
events = [event for event in json.load(sys.stdin)["events"] if event["service"] == sys.argv[1]]
retired = {event["task_id"]: event["time"] for event in events if event["type"] == "stopping"}
ended = {event["task_id"]: event["time"] for event in events if event["type"] == "ended"}
print(int(min(ended[task] - retired[task] for task in retired.keys() & ended.keys())))' "$1"
}

ready_tasks() {
  pick "*[slot['task_id'] for service in it['services'] if service['name'] == '$1' for slot in service['slots'] if slot['state'] == 'ready']" \
    mesarch stack status slow -o json
}

case_slow_requests_survive_an_update_a_drain_and_a_release_that_crashes() {
  set_up
  start_engines_with_images
  deploy_slow_servers 1 1
  # A request of 8 s fits into the delay of 10 s only if the proxy learns of the retirement within 2 s, as in the example.
  start_traefik --providers.http.pollinterval=1s --providers.providersthrottleduration=100ms
  eventually prints 'version 1' get --header 'Host: slow.example.org' http://127.0.0.1:81

  : Without connections, only the instances behind the proxy wait for the whole delay.
  deploy_slow_servers 2 2
  direct=$(shortest_stop direct)
  proxied=$(shortest_stop proxied)
  ((direct < 9 && proxied >= 9))

  : No request fails during an update and a drain.
  PAUSE=0.1 start_load GET slow.example.org http://{10.0.0.1{1,2,3}:8000,127.0.0.1:81}/{0,3,8,8}
  deploy_slow_servers 3 3
  read -r drained _ <<<"$(agents_of slow direct)"
  mesarch drain "node$drained" --yes --wait
  stop_load
  mesarch reactivate "node$drained"

  : A release that crashes after 5 s is rolled back, and stops no old instance.
  before=$(ready_tasks direct)
  PAUSE=0.1 start_load GET slow.example.org http://10.0.0.11:8000
  fails_with 'roll.* back' deploy_slow_servers crash 3
  eventually prints 'rolled back' mesarch stack status slow
  stop_server load
  [[ $(ready_tasks direct) == "$before" ]]
  prints 'version 3' get http://10.0.0.11:8000

  # Each of the three crashes may take the one request with it that the client has open.
  (($(grep --count ^ok requests.load) > 50))
  (($(grep --count ^failed requests.load || true) <= 3))
}

run_case "$@"
