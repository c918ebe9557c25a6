#!/usr/bin/env bash
# Nobody gets what is meant for another: the connections to a service, the address of a container, a check, or a session cookie.
source "$(dirname "$0")/../../lab/lab.sh"

quick='stop_grace_period: 0s, deploy: { update_config: { monitor: 0s } }'
idle="image: box, command: sleep 900, $quick"

# Deploys the stack shop with the services on the standard input. The user is $1.
deploy() {
  { printf 'name: shop\nservices:\n' && cat; } >shop.yml
  "$1" stack deploy shop.yml --yes --timeout=3m
}

container_of() { docker ps --quiet --filter "label=com.docker.compose.service=$1"; }
inside() { docker exec "$(container_of "$1")" "${@:2}"; }

start_with_docker() {
  start_engine 1
  bootstrap start_master
  busybox_root root
  chmod -R a+rX root
  use_engine 1
  tar -c -C root . | import_image 1 box
  with_join_token start_agent 1
  await_agents 1
}

# resolve SERVICE NAME: prints the address that the C library finds, in parentheses, or "bad address".
resolve() { inside "$1" timeout 30 wget -O /dev/null "http://$2:8000"; }

case_the_name_of_a_service_never_resolves_outside() {
  add_lan 1 1
  for address in 10.0.0.{2,3}; do ip address add "$address/32" dev lan; done
  ip -n a1 route add default via 10.0.0.1
  nameserver=(python3 "$repository/tests/system/scenarios/nameserver.py")
  spawn machine hub "${nameserver[@]}" 10.0.0.1 db {db,wiki-machine}.corp.example
  spawn file hub "${nameserver[@]}" 10.0.0.2 db {db,wiki-file}.file.example
  spawn daemon hub "${nameserver[@]}" 10.0.0.3 db {db,wiki-daemon}.daemon.example
  spawn stub a1 "${nameserver[@]}" 127.0.0.53 private.example
  printf 'nameserver 10.0.0.1\nsearch corp.example\noptions ndots:2\n' | replace_etc resolv.conf
  mount -t tmpfs settings /etc/docker
  start_with_docker

  deploy mesarch <<END
  db: { image: box, command: httpd -f -p 8000 -h /www, $quick }
  machine: { $idle, hostname: app.corp.example, dns_opt: ["ndots:5", "timeout:1"] }
  file: { $idle, dns: 10.0.0.2, dns_search: file.example, dns_opt: ["timeout:1"] }
  prying: { $idle, dns: 127.0.0.53 }
END
  # Executors read this file at each start.
  echo '{ "dns": ["10.0.0.3"], "dns-search": ["daemon.example"] }' >/etc/docker/daemon.json
  echo "  daemon: { $idle, dns_opt: ['timeout:1'] }" >>shop.yml
  mesarch stack deploy shop.yml --yes --timeout=3m

  : Without a forwarder, no other nameserver answers.
  kill -STOP "${pids[a1]}"
  kill -KILL "$(forwarder_of 1)"
  lookups=()
  for caller in machine file daemon; do
    prints 'bad address' resolve $caller db &
    lookups+=($!)
  done
  wait_for_all "${lookups[@]}"
  kill -CONT "${pids[a1]}"

  : Search domains and nameservers apply only to other names.
  for caller in machine file daemon; do
    eventually prints '(198\.18\.' resolve $caller db
    eventually prints '(10\.0\.0\.1:' resolve $caller "wiki-$caller"
    # musl asks all nameservers at once, and takes the first answer.
    prints '^1$' docker inspect --format '{{len .HostConfig.Dns}}' "$(container_of $caller)"
  done
  eventually prints '(10\.0\.0\.1:' resolve machine db.corp.example

  : A container without options does not inherit ndots from the machine.
  eventually prints '(198\.18\.' resolve prying db

  : The forwarder reaches no nameserver for a container that the container cannot reach.
  prints 'bad address' resolve prying private.example
}

case_a_team_reaches_only_the_operators_nameserver_on_its_agent() {
  add_lan 1 1
  ip -n a1 address add 10.0.0.53/32 dev lo
  nameserver=(python3 "$repository/tests/system/scenarios/nameserver.py")
  spawn daemon a1 "${nameserver[@]}" 10.0.0.11 wiki.example
  spawn other a1 "${nameserver[@]}" 10.0.0.53 wiki.example
  mount -t tmpfs settings /etc/docker
  start_with_docker
  echo '{ "dns": ["10.0.0.11"] }' >/etc/docker/daemon.json
  add_teams
  deploy alice <<<"  app: { $idle }"

  eventually prints '(10\.0\.0\.1:' resolve app wiki.example
  : The containers of jobs and frameworks ask without the forwarder.
  prints Name: inside app nslookup -type=a wiki.example. 10.0.0.11
  lacks Name: inside app sh -c 'timeout 3 nslookup -type=a wiki.example. 10.0.0.53 || true'
}

case_a_container_claims_the_address_of_its_neighbor_only_with_cap_add() {
  add_lan 1 1
  start_with_docker
  forger="$idle, sysctls: { net.ipv4.ip_nonlocal_bind: 1 }"
  deploy mesarch <<END 2>&1 | tee deploy.log
  victim: { $idle }
  thief: { $forger }
  trusted: { $forger, cap_add: [NET_RAW] }
END

  address=$(docker inspect --format '{{range .NetworkSettings.Networks}}{{.IPAddress}}{{end}}' "$(container_of victim)")
  claim=(arping -U -c 1 -I eth0 -s "$address" "$address")
  prints 'Sent 1 ' inside trusted "${claim[@]}"
  fails_with 'not permitted' inside thief "${claim[@]}"
  grep --quiet 'with NET_RAW, it can take the address' deploy.log
}

case_a_check_follows_no_redirect_to_another_address() {
  add_lan 1 1
  ip address add 169.254.169.254/32 dev lan
  ip -n a1 route add default via 10.0.0.1
  spawn metadata hub busybox httpd -f -vv -p 169.254.169.254:80 -h "$work"
  touch probe credentials
  eventually at a1 curl --silent --fail --noproxy '*' http://169.254.169.254/probe
  bootstrap start_master
  with_join_token start_agent 1
  await_agents 1

  install --mode=644 /dev/stdin /run/redirect.py <<'END'
import http.server, os

class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(302)
        self.send_header("Location", "/second" if self.path == "/" else "http://169.254.169.254/credentials")
        self.end_headers()

http.server.HTTPServer(("", int(os.environ["PORT0"])), Handler).serve_forever()
END
  deploy mesarch <<<"  web: { command: /usr/bin/python3 /run/redirect.py, ports: [8000], x-mesarch: { check: { http: / } }, $quick }"

  eventually grep --quiet --recursive --include=stderr 'GET /second' a1
  grep --quiet probe metadata.log
  lacks credentials cat metadata.log
}

case_the_web_ui_links_to_no_task_on_the_host_of_a_master() {
  add_lan 1 1
  bootstrap start_master
  with_join_token spawn_agent a0 hub 10.0.0.1 --hostname=10.0.0.1 --resources='cpus:4;mem:4096' --docker-socket="$work/none.sock"
  eventually prints active mesarch get agents
  deploy mesarch <<END
  web: { command: 'busybox httpd -f -p \$\$PORT0', ports: ["8443:8000", "10.0.0.11:8080:8000"], $quick }
END

  token=$(sed -n 's/^token = "\(.*\)"/\1/p' admin.toml)
  page=(http --insecure --header "Authorization: Bearer $token" https://10.0.0.1:5050/ui/stacks/shop)
  eventually prints 'href="http://10.0.0.11:8080/"' "${page[@]}"
  lacks 'href="https://10.0.0.1:8443' "${page[@]}"
}

case_no_command_takes_the_program_of_another_user_for_a_dev_cluster() {
  add_lan 1 0
  bootstrap start_master
  token=$(sed -n 's/^token = "\(.*\)"/\1/p' admin.toml)
  unset MESARCH_CONFIG
  export MESARCH_MASTER_KEYS=$work/m1/security

  # Like cron and sudo, the lab sets no XDG_RUNTIME_DIR. In the worst case, the home folder is the temporary one.
  install --directory --mode=1777 tmp
  export TMPDIR=$work/tmp HOME=$work/tmp
  as_intruder=(setpriv --reuid=1000 --regid=1000 --clear-groups)
  spawn intruder hub "${as_intruder[@]}" busybox httpd -f -p 127.0.0.1:7000
  eventually busybox nc 127.0.0.1 7000 -e true

  # Root owns many files whose content a task chooses, such as its output.
  echo '{ "masters": ["127.0.0.1:7000"], "dir": "/intruder", "config": null }' >stdout
  for planted in tmp/mesarch-0/1 tmp/.mesarch-dev-0; do
    "${as_intruder[@]}" mkdir --parents "$planted"
    "${as_intruder[@]}" ln --symbolic "$work/stdout" "$planted/dev.json"
  done
  "${as_intruder[@]}" chmod 700 tmp/.mesarch-dev-0
  spawn lock hub "${as_intruder[@]}" flock "$work/stdout" sleep 600
  eventually fails_with '' flock --nonblock stdout true

  prints '(master)' mesarch whoami
  unset MESARCH_MASTER_KEYS
  prints '127.0.0.1:5050' mesarch whoami

  : Even a real dev cluster of the user gets no token of another cluster.
  export HOME=$work
  spawn dev hub mesarch dev --secure --masters=1 --agents=0
  eventually prints admin mesarch whoami
  MESARCH_TOKEN=$token fails_with 'only sent over TLS' mesarch whoami

  : After a crash, its ports may belong to anybody.
  kill_server dev
  prints '127.0.0.1:5050' mesarch whoami
}

case_no_deploy_takes_the_file_of_another_user_from_the_current_folder() {
  add_lan 1 0
  bootstrap start_master
  install --directory --mode=1777 tmp
  cd tmp
  echo '{ services: { box: { command: sleep 900 } } }' | install --owner=1000 /dev/stdin compose.yml

  fails_with 'any user could have put this file' mesarch stack deploy --yes --detach
  mesarch stack plan compose.yml

  install --owner=1000 /dev/null .env
  fails_with 'name it with --env-file' mesarch stack plan compose.yml
}

run_case "$@"
