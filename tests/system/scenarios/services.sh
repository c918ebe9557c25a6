#!/usr/bin/env bash
# Runs the stacks of ops/examples under load, on three agents in network namespaces, with security and default settings.
#
#   services.sh PROGRAMS without_docker TRAEFIK          commands behind the forwarder, HAProxy and Traefik
#   services.sh PROGRAMS with_docker TRAEFIK POSTGRES    containers, with a Docker Engine on each agent
#   services.sh PROGRAMS power_loss                      a worker dies with open connections, and reboots
#   services.sh PROGRAMS lost_forwarder                  forwarders are killed and frozen without masters, and upgraded
#   services.sh PROGRAMS cut_agent                       an agent reaches its peers, but no master
#   services.sh PROGRAMS stopped_agent                   an agent stops for an upgrade, and then with its machine
#   services.sh PROGRAMS benchmark                       two forwarders against two HAProxies; needs wrk and nginx
#
# PROGRAMS has `mesarch`. TRAEFIK and POSTGRES are from the scripts in tests/third-party.
source "$(dirname "$0")/../../lab/isolate.sh"

scenario=$2 traefik=${3:-}/bin/traefik postgres=${4:-}
cp -r "$repository/ops/examples" .
trap 'tail --lines=6 ./*.log | cut -c 1-300; grep -s failed requests.load | head' ERR

# This namespace has the masters and the proxies.
mount -t tmpfs run /run
printf '127.0.0.1 localhost\n10.0.0.1 masters\n10.0.0.2 masters\n10.0.0.3 masters\n' >hosts && mount --bind hosts /etc/hosts
echo nameserver 127.0.0.1 >resolv.conf && mount --bind resolv.conf /etc/resolv.conf
ip link set lo up
ip link add lan up type bridge
for node in 1 2 3; do
  ip address add "10.0.0.$node/24" dev lan
  machine "a$node" "10.0.0.1$node/24"
  ip link set "to-a$node" master lan
done

declare -A pids
# Unlike `ip netns exec`, this keeps the mounts of the control groups.
at() { nsenter "--net=/run/netns/a$1" "${@:2}"; }
start_master() {
  mesarch master --node-id="$1" --listen="10.0.0.$1:5050" --dns-listen="10.0.0.$1:8600" --data-dir="m$1" --allowed-host=masters \
    --election-min=2s --election-max=3s "${@:2}" 2>>"m$1.log" &
  pids[m$1]=$!
}
start_agent() {
  nsenter "--net=/run/netns/a$1" mesarch agent --listen="10.0.0.1$1:5051" --hostname="node$1" --work-dir="a$1" \
    --resources='cpus:4;mem:4096' --docker-socket="$work/docker$1.sock" "${@:2}" 2>>"a$1.log" &
  pids[a$1]=$!
}
stop() { kill -KILL "${pids[$1]}" && { wait "${pids[$1]}" || true; }; }
# Prints the result of a Python expression about the JSON `it` that a command prints.
pick() { "${@:2}" | python3 -c "import json, sys; it = json.load(sys.stdin); print($1)"; }
leader() { pick "[master['node'] for master in it if master['state'] == 'leader'][0]" mesarch get masters -o json; }
# Prints the numbers of the agents with a ready instance of a service.
agents_of() {
  pick "*[slot['hostname'][-1] for service in it['services'] if service['name'] == '$2' for slot in service['slots'] if slot['state'] == 'ready']" \
    mesarch stack status "$1" -o json
}
get() { curl --silent --show-error --fail --insecure --max-time 20 "$@"; }
start_load() {
  python3 "$repository/tests/system/scenarios/load.py" "$@" >requests.load &
  pids[load]=$!
}
stop_load() {
  kill -TERM "${pids[load]}"
  wait "${pids[load]}"
  cut -d' ' -f1,2 requests.load | sort | uniq --count
  if grep --quiet failed requests.load; then false; fi
  (($(wc -l <requests.load) > 100))
}
forwarders() { grep --files-with-matches mesarch-forward /proc/[0-9]*/comm 2>/dev/null | cut -d/ -f3 || true; }
is_clean() {
  [[ -z $(forwarders) ]] || return
  for node in 1 2 3; do
    lacks mesarch at $node nft list tables || return
    [[ $(at $node iptables-save -t mangle 2>&1) != *NFQUEUE* && ! -e a$node/forwarder.socket ]] || return
  done
}

start_master 1 --bootstrap --bootstrap-wait=0s
export MESARCH_CONFIG=$work/admin.toml
eventually test -e m1/security/ca.pem
cp m1/security/admin.toml admin.toml
for node in 2 3; do start_master $node --join="$(mesarch join-token create master)"; done
eventually prints '"failures_tolerated": 1' mesarch members list -o json
for node in 1 2 3; do start_agent $node --join="$(mesarch join-token create agent)"; done
for node in 1 2 3; do eventually prints "node$node .*active" mesarch get agents; done
mesarch ca show >examples/traefik/ca.pem
token=$(mesarch user add traefik --metrics-only)
mesarch team add blog
mesarch user add bob --team blog --config >bob.toml
bob() { MESARCH_CONFIG=$work/bob.toml mesarch "$@"; }
discover() { get --header "Authorization: Bearer ${3:-$token}" "https://10.0.0.$1:5050/v1/discovery/$2"; }

without_docker() {
  local file=examples/command/compose.yml
  prints 'publish_services' bob stack deploy $file
  mesarch team add blog --publish
  bob stack deploy $file
  prints 'another stack publishes 8080' mesarch stack deploy --name other $file
  for node in 1 2 3; do prints 'version 1' get "http://10.0.0.1$node:8080"; done

  : Discovery shows only what the caller may see.
  [[ $(pick 'len(it)' discover 2 prometheus) == 2 ]]
  [[ $(discover 3 prometheus "$(mesarch user add nobody)") == '[]' ]]

  block haproxy how-to/service-network.md | sed 's/shop/hello/g; s/_3000/_8000/' >haproxy.cfg
  haproxy -db -f haproxy.cfg 2>>haproxy.log &
  "$traefik" --entrypoints.web.address=:81 --providers.http.endpoint=https://masters:5050/v1/discovery/traefik \
    --providers.http.tls.ca=examples/traefik/ca.pem "--providers.http.headers.Authorization=Bearer $token" \
    --global.checknewversion=false >>traefik.log 2>&1 &
  for port in 80 81; do eventually get --header 'Host: hello.example.org' "http://127.0.0.1:$port"; done

  : Traefik accepts every key that a deploy accepts.
  python3 "$repository/tests/system/scenarios/traefik_keys.py" "$repository/crates/core/services-core/src/traefik/keys.txt" >keys.yml
  bob stack deploy keys.yml
  eventually prints 418 get --header 'Host: last' http://127.0.0.1:81
  if grep -i panic traefik.log; then false; fi
  bob stack rm keys --yes

  : No request fails during an update, a failover and a drain.
  PAUSE=0.1 start_load GET hello.example.org http://10.0.0.1{1,2,3}:8080 http://127.0.0.1:{80,81}
  VERSION=2 bob stack deploy --detach $file
  eventually prints 'stopping' bob stack status hello
  lost=$(leader)
  stop "m$lost"
  VERSION=2 bob stack deploy $file
  start_master "$lost"
  read -r drained _ <<<"$(agents_of hello web)"
  mesarch drain "node$drained" --yes --wait
  stop_load
  mesarch reactivate "node$drained"
  prints 'version 2' get http://127.0.0.1 --header 'Host: hello.example.org'

  : A connection outlives the agents and all masters, and a master without a leader gives no list.
  exec 8<>"/dev/tcp/10.0.0.1$drained/8080"
  for process in m1 m2 a1 a2 a3; do stop $process; done
  for node in 1 2 3; do start_agent $node; done
  eventually prints 503 discover 3 traefik
  stop m3
  printf 'GET / HTTP/1.0\r\n\r\n' >&8
  prints 'version 2' cat <&8
  prints 'version 2' get "http://10.0.0.1$drained:8080"
  for node in 1 2 3; do start_master $node; done
  eventually prints 'No problems' mesarch status

  : A forwarder that crashes is replaced, and one that cannot listen or is not reached says so.
  forwarders | xargs kill -KILL
  for node in 1 2 3; do eventually prints 'version 2' get "http://10.0.0.1$node:8080"; done
  nsenter --net=/run/netns/a1 python3 -m http.server 9000 2>/dev/null &
  eventually get http://10.0.0.11:9000 >/dev/null
  sed --in-place s/8080:/9000:/ $file
  VERSION=2 bob stack deploy $file
  eventually prints 'forwarder of node1 .* port 9000: Address already in use' mesarch doctor
  prints 'version 2' get http://10.0.0.12:9000

  bob stack rm hello --yes
  eventually is_clean
  eventually prints 404 get --header 'Host: hello.example.org' http://127.0.0.1:81
}

# Prints the seconds since the time in `fault`.
measured() { awk "BEGIN { printf \"measured: %.1f s until $1\n\", $EPOCHREALTIME - $fault }"; }
# Deploys a server that repeats its input, as a stack with this name, published port and further keys.
deploy_echo() {
  cat >"$1.yml" <<END
name: $1
services:
  echo:
    command: |
      exec python3 -c 'import os, socketserver
      def echo(client, *_): [client.send(line) for line in client.makefile("rb")]
      socketserver.ThreadingTCPServer(("", int(os.environ["PORT0"])), echo).serve_forever()'
    ports: ["$2:7"]
    deploy: { update_config: { monitor: 0s }, ${3:-} }
    x-mesarch: { ${4:-} }
END
  mesarch stack deploy "$1.yml"
}
# Succeeds if a line returns on this file descriptor.
echoes() { echo ping >&"$1" && read -r -t 5 -u "$1"; }
# Succeeds if a line returns from this port of an agent.
serves() { (exec 8<>"/dev/tcp/10.0.0.1$1/$2" && echoes 8); }
await_reset() { prints 'reset by peer' timeout 120 cat <&"$1" && measured "$2 is reset"; }

power_loss() {
  deploy_echo web 8080
  dead=$(agents_of web echo)
  alive=$((dead % 3 + 1))
  deploy_echo db 5432 "placement: { constraints: [node.hostname == node$dead] }" 'replace_after: never'
  for port in 8080 5432; do eventually serves $alive $port; done
  exec 5<>"/dev/tcp/10.0.0.1$alive/8080" 6<>"/dev/tcp/10.0.0.1$alive/5432" 7<>"/dev/tcp/10.0.0.1$alive/5432"
  for connection in 5 6 7; do echoes $connection; done

  ip link set "to-a$dead" down
  fault=$EPOCHREALTIME
  ip netns pids "a$dead" | xargs kill -KILL || true
  echo query >&7
  await_reset 5 'the connection to the replaced instance' &
  local replaced=$!
  await_reset 6 'an idle connection to the database' &
  local idle=$!
  await_reset 7 'a query to the database' &
  local query=$!
  eventually prints '0/1' mesarch stack status db
  measured 'the dead instance is not counted'
  eventually prints "^[^$dead]$" agents_of web echo
  eventually serves $alive 8080
  measured 'the replacement serves'
  for client in $replaced $idle $query; do wait "$client"; done

  : The machine boots again.
  ip link set "to-a$dead" up
  cat /proc/sys/kernel/random/uuid >boot_id
  export -f start_agent
  unshare --mount bash -c "mount --bind boot_id /proc/sys/kernel/random/boot_id && start_agent $dead"
  eventually prints 'machine rebooted' mesarch stack status db
  eventually serves $alive 5432
}

forwarder_of() { comm -12 <(forwarders | sort) <(ip netns pids "a$1" | sort); }
has_no_listener() { lacks "pid=$2," at "$1" ss --listening --tcp --processes; }

lost_forwarder() {
  deploy_echo web 8080 'placement: { constraints: [node.hostname == node1] }'
  for node in 1 2 3; do eventually serves $node 8080; done
  for node in 1 2 3; do eventually grep --quiet 10.0.0.11 a$node/meta/routes; done
  for node in 1 2 3; do stop m$node; done

  : A forwarder is killed with and without its agent.
  for node in 1 2; do stop a$node; done
  forwarders | xargs kill -KILL
  fault=$EPOCHREALTIME
  for node in 1 2; do start_agent $node; done
  for node in 1 2 3; do eventually serves $node 8080; done
  measured 'new forwarders serve'

  : An agent replaces a frozen forwarder, also one that it has not started, but none after its own freeze.
  healthy=$(forwarder_of 1)
  stop a3
  kill -STOP "${pids[a1]}" "$(forwarder_of 2)" "$(forwarder_of 3)"
  fault=$EPOCHREALTIME
  start_agent 3
  for node in 2 3; do eventually serves $node 8080; done
  measured 'frozen forwarders are replaced'
  kill -CONT "${pids[a1]}"
  for node in 1 2 3; do start_master $node; done
  eventually prints 'No problems' mesarch status
  [[ $(forwarder_of 1) == "$healthy" ]]
  if grep 'replacing the forwarder' a?.log; then false; fi

  : An agent with another program replaces its forwarder. No new connection fails, and an open one continues for a while.
  mkdir next && cp "$(command -v mesarch)"{,-executor} next
  echo >>next/mesarch-executor
  exec 7<>/dev/tcp/10.0.0.11/8080
  echoes 7
  while [[ ! -e replaced ]]; do
    serves 1 8080
    serves 2 8080
  done 9>/dev/null &
  local clients=$!
  stop a1
  PATH=$work/next:$PATH start_agent 1
  eventually has_no_listener 1 "$healthy"
  fault=$EPOCHREALTIME
  echoes 7
  await_reset 7 'the open connection'
  touch replaced && wait $clients
  eventually cmp "/proc/$(forwarder_of 1 | grep --invert-match --line-regexp "$healthy")/exe" next/mesarch-executor
}

cut_agent() {
  deploy_echo web 8080
  cut=$(agents_of web echo)
  for node in 1 2 3; do eventually serves $node 8080; done
  at "$cut" nft 'add table t; add chain t out { type filter hook output priority 0; }; add rule t out tcp dport 5050 drop'
  fault=$EPOCHREALTIME
  eventually prints "^[^$cut]$" agents_of web echo
  eventually prints 'Connection refused' serves "$cut" 8080
  measured 'the published port is closed'
  serves $((cut % 3 + 1)) 8080
  at "$cut" nft delete table t
  fault=$EPOCHREALTIME
  eventually serves "$cut" 8080
  measured 'it is open again'

  : All ports stay open without masters, although one agent has missed a change.
  stop "a$cut"
  deploy_echo other 8081
  for node in 1 2 3; do stop m$node; done
  start_agent "$cut"
  eventually serves "$cut" 8080
  for _ in {1..40}; do
    for node in 1 2 3; do serves $node 8080; done
    sleep 1
  done
}

stopped_agent() {
  deploy_echo web 8080
  local node
  node=$(agents_of web echo)
  eventually serves "$node" 8080
  kill -TERM "${pids[a$node]}"
  wait "${pids[a$node]}"

  : No instance has moved, so the published port stays open.
  for _ in {1..30}; do
    sleep 1
    for other in 1 2 3; do serves $other 8080; done
  done
  mkdir shutdown
  printf '#!/bin/sh\necho stopping\nexit 1\n' >shutdown/systemctl
  chmod +x shutdown/systemctl
  PATH=$work/shutdown:$PATH start_agent "$node"
  eventually prints "^$node$" agents_of web echo
  [[ $(mesarch get tasks --all -o name | wc -l) = 1 ]]

  : Systemd says that the machine shuts down. The deadline of this wait ends before that of the frameworks.
  kill -TERM "${pids[a$node]}"
  wait "${pids[a$node]}"
  fault=$EPOCHREALTIME
  eventually prints "^[^$node]$" agents_of web echo
  measured 'the replacement is ready'
}

docker() { DOCKER_HOST=unix://$work/docker$1.sock command docker "${@:2}"; }
import() { tar -C "$2" -c . | docker "$1" import "${@:3}" >/dev/null; }

with_docker() {
  for node in 1 2 3; do
    nsenter "--net=/run/netns/a$node" dockerd "--data-root=$work/docker$node" "--exec-root=/run/docker$node" "--pidfile=/run/docker$node.pid" \
      "--host=unix://$work/docker$node.sock" >>"docker$node.out" 2>&1 &
  done
  # The program needs only the dynamic loader.
  mkdir proxy && cp -a "$traefik" "$postgres"/root/lib* proxy
  for node in 1 2 3; do
    eventually docker $node version >/dev/null
    import $node "$postgres/root" --change 'ENV PATH=/bin:/usr/bin' --change 'USER postgres' --change 'ENTRYPOINT ["entrypoint"]' \
      --change 'CMD ["postgres"]' - postgres:17
    docker $node create --name base postgres:17 >/dev/null
    docker $node cp examples/shop/web/shop.py base:/
    for version in 1 2; do docker $node commit --change 'CMD ["python3", "/shop.py"]' base shop:$version >/dev/null; done
  done
  import 1 proxy --change 'ENTRYPOINT ["/traefik"]' - traefik:v3

  local file=examples/shop/compose.yml
  openssl rand -hex 16 | mesarch secret set shop/db-password -
  sed -i 's/replicas: 2/placement: { constraints: [node.hostname == node1] }/' examples/traefik/compose.yml
  printf '    extra_hosts: [masters=10.0.0.1, masters=10.0.0.2, masters=10.0.0.3]\n' >>examples/traefik/compose.yml
  MASTERS=masters TOKEN=$token mesarch stack deploy --detach examples/traefik/compose.yml --allow variable:TOKEN
  IMAGE=shop:1 mesarch stack deploy $file
  eventually get --header 'Host: shop.example.org' https://10.0.0.12
  database=$(agents_of shop db)

  : No order is lost, and no request fails.
  PAUSE=0.5 start_load POST shop.example.org http://10.0.0.1{1,2,3}:8000 https://10.0.0.13
  IMAGE=shop:2 mesarch stack deploy $file
  drained=$(agents_of shop web | tr ' ' '\n' | grep -v "$database" | tail -n 1)
  mesarch drain "node$drained" --yes
  eventually lacks "$drained" agents_of shop web
  eventually prints "web.* on node$drained: stopped" mesarch stack status shop
  mesarch reactivate "node$drained"
  for node in 1 2 3; do
    stop "a$node"
    sleep 1
    start_agent $node
    eventually prints "node$node .*active" mesarch get agents
  done
  stop "m$(leader)"

  : Links need the right to change the other stack, and the names of another team lead nowhere.
  mesarch stack deploy examples/nightly/compose.yml
  prints '1 row' mesarch job run nightly/report
  sed 's/^name: .*/name: theft/; /secret_env/d' examples/nightly/compose.yml >theft.yml
  prints 'may not change its stack' bob stack deploy theft.yml
  cat >blog.yml <<'END'
name: blog
services:
  site: { image: shop:1, command: httpd -f -p 8080 -h /www, init: true, deploy: { update_config: { monitor: 1s } } }
  reader: { image: shop:1, command: wget -q -O - site:8080, restart: "no", depends_on: [site] }
END
  bob stack deploy blog.yml
  prints 'a page' bob service logs blog/reader
  for node in 1 2 3; do
    for block in $(at $node nft list tables | sed -n 's/.*mesarch_//p'); do
      docker $node run --rm shop:1 sh -c "for last in 2 3; do pg_isready -t 2 -h 198.18.$((block % 64 * 4)).\$last; done" >>stranger.out || true
    done
    lacks :5432 at $node ss --listening --tcp --numeric
  done
  grep --quiet 'no response' stranger.out
  if grep accepting stranger.out; then false; fi

  : The rule comes back after a firewall has deleted it, containers get names while nft fails, and a firewall between agents is reported.
  stop_load
  read -r web _ <<<"$(agents_of shop web)"
  at "$web" nft list tables | grep mesarch_ | xargs nsenter "--net=/run/netns/a$web" nft delete
  eventually prints mesarch_ at "$web" nft list tables
  cp /usr/sbin/nft real-nft
  # shellcheck disable=SC2016 # The generated script expands the variables.
  printf '#!/bin/sh\n! grep --quiet mesarch-forward /proc/$PPID/comm && exec %s "$@"\n' "$work/real-nft" >failing-nft
  chmod +x failing-nft
  mount --bind failing-nft /usr/sbin/nft
  eventually prints 'gives containers no names' mesarch doctor
  bob service restart blog/site
  eventually prints 'a page' bob exec blog_site.1 -- wget -q -O - tasks.site:8080
  umount --lazy /usr/sbin/nft
  get http://10.0.0.11:8000 | sort >stored
  [[ -z $(cut -d' ' -f3 requests.load | sort | comm -23 - stored) ]]
  at "$database" nft 'add table t; add chain t in { type filter hook input priority 0; }; add rule t in tcp dport 5053 drop'
  forwarders | xargs kill -KILL
  eventually prints "cannot reach the forwarder at 10.0.0.1$database:5053" mesarch doctor
  at "$database" nft 'flush chain t in; add rule t in iif mesarch0 ct state new drop'
  prints 'no response' mesarch exec shop_db.1 pg_isready -t 1 -h web
  eventually prints 'gets no connections from containers' mesarch doctor
  at "$database" nft 'flush chain t in'
  for node in 1 2 3; do eventually get "http://10.0.0.1$node:8000" >/dev/null; done

  for stack in nightly blog traefik shop; do mesarch stack rm $stack --yes --detach; done
  eventually is_clean
}

# Both paths lead from this namespace to node1, with mutual TLS to node2, and there to nginx. No TLS session is resumed.
benchmark() {
  cat >bench.yml <<'END'
name: bench
services:
  web:
    command: |
      head -c 10000000 /dev/zero >large && echo ok >small
      echo "daemon off; master_process off; pid pid; events {} http { access_log off; sendfile on; server { listen $$PORT0; root .; }
        $$(printf '%s_temp_path .; ' client_body proxy fastcgi uwsgi scgi) }" >nginx.conf
      exec /usr/sbin/nginx -p . -e stderr -c nginx.conf
    ports: ["8080:80"]
    deploy: { placement: { constraints: [node.hostname == node2] }, update_config: { monitor: 0s } }
END
  mesarch stack deploy bench.yml
  port=$(pick "it['services'][0]['slots'][0]['ports'][0]" mesarch stack status bench -o json)
  for node in 1 2; do cat "a$node"/security/{certificate,key}.pem >"a$node.pem"; done
  local tls='ssl ssl-min-ver TLSv1.3 ciphersuites TLS_AES_256_GCM_SHA384 verify required ca-file a1/security/ca.pem no-tls-tickets'
  local head=$'global\n maxconn 1000\n tune.ssl.cachesize 0\ndefaults\n mode tcp\n timeout connect 2s\n timeout client 1m\n timeout server 1m\nlisten it'
  printf '%s\n bind :8081\n server next 10.0.0.12:8082 %s crt a1.pem no-ssl-reuse\n' "$head" "$tls" >1.cfg
  printf '%s\n bind :8082 %s crt a2.pem\n server next 127.0.0.1:%s\n' "$head" "$tls" "$port" >2.cfg
  for node in 1 2; do at $node haproxy -db -f $node.cfg & done
  for port in 8080 8081; do eventually prints ok get http://10.0.0.11:$port/small; done
  set +x
  for process in $(forwarders); do grep VmRSS "/proc/$process/status"; done
  for _ in 1 2 3 4 5; do
    for path in forwarder=8080 haproxy=8081; do
      local url=http://10.0.0.11:${path#*=}
      echo "${path%=*}" "$(wrk -t1 -c4 -d3s "$url/large" | grep 'Transfer/sec\|errors')" \
        "$(wrk -t1 -c32 -d3s -H 'Connection: close' "$url/small" | grep 'Requests/sec\|errors')"
    done
  done
}

"$scenario"
