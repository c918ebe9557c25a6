#!/usr/bin/env bash
# Measures two forwarders against two HAProxies. This is no test. It needs wrk and nginx.
#
#   benchmark.sh PROGRAMS     PROGRAMS has `mesarch`
#
# Both paths lead from this namespace to node1, with mutual TLS to node2, and there to nginx. No TLS session is resumed.
source "$(dirname "$0")/service_cluster.sh"

programs=$(realpath "$1")
isolate "$@"
PATH=$programs:$PATH
start_cluster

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
tls='ssl ssl-min-ver TLSv1.3 ciphersuites TLS_AES_256_GCM_SHA384 verify required ca-file a1/security/ca.pem no-tls-tickets'
head=$'global\n maxconn 1000\n tune.ssl.cachesize 0\ndefaults\n mode tcp\n timeout connect 2s\n timeout client 1m\n timeout server 1m\nlisten it'
printf '%s\n bind :8081\n server next 10.0.0.12:8082 %s crt a1.pem no-ssl-reuse\n' "$head" "$tls" >1.cfg
printf '%s\n bind :8082 %s crt a2.pem\n server next 127.0.0.1:%s\n' "$head" "$tls" "$port" >2.cfg
for node in 1 2; do spawn "haproxy$node" "a$node" haproxy -db -f $node.cfg; done
for port in 8080 8081; do eventually prints ok http http://10.0.0.11:$port/small; done

set +x
for process in $(forwarders); do grep VmRSS "/proc/$process/status"; done
for _ in 1 2 3 4 5; do
  for path in forwarder=8080 haproxy=8081; do
    url=http://10.0.0.11:${path#*=}
    echo "${path%=*}" "$(wrk -t1 -c4 -d3s "$url/large" | grep 'Transfer/sec\|errors')" \
      "$(wrk -t1 -c32 -d3s -H 'Connection: close' "$url/small" | grep 'Requests/sec\|errors')"
  done
done
