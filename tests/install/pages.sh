#!/usr/bin/env bash
# Follows the pages about the installation and about the move from Mesos, and checks the results.
#
#   pages.sh ROOT DIST     ROOT is from debian.sh, DIST from `cargo xtask dist`
source "$(dirname "$0")/functions.sh"
source "$(dirname "$0")/machines.sh"

root=$(realpath "$1")
dist=$(realpath "$2")
install=$repository/ops/docs/how-to/install.md moving=$repository/ops/docs/how-to/moving-from-mesos.md
isolate "$@"
boot_debian "$root" m1=1 m2=2 m3=3 a1=4 a2=5 mesos1=11 node7=17

on_failure() { for host in m1 m2 m3 a1 a2 mesos1 node7; do ssh -n $host journalctl -n 15 -t mesarch -t prometheus; done; }

# Runs the script on standard input on the machine $1.
follow() { ssh "$1" 'cat >/tmp/script && DEBIAN_FRONTEND=noninteractive timeout 600 bash -ex /tmp/script </dev/null'; }
# Copies a file from DIST to the machine $1.
# shellcheck disable=SC2029 # Only this machine knows the name.
upload() { ssh "$1" "cat >${2##*/}" <"$2"; }

upload m1 "$dist"/mesarch_*.deb
upload m1 "$dist/SHA256SUMS"
sed '/^## Without the package/,$d' "$install" | blocks | follow m1
follow m1 <<'EOF'
[ "$(mesarch get masters | grep -c 'leader\|follower')" = 3 ]
mesarch snapshot inspect /var/lib/mesarch/backups/*.snapshot
ssh m2 systemctl start mesarch-backup
for host in m1 m2; do ssh -n $host systemctl is-active mesarch-backup.timer; done
EOF

# Repetitions restart nothing. Only root without a credential gets the keys of a master.
process_ids() { for host in m1 m2 a1; do ssh -n $host systemctl show --property=MainPID mesarch-master mesarch-agent; done; }
before=$(process_ids)
ssh -n m1 mesarch init >init.out
grep cluster.key init.out
grep 'mesarch join master$' init.out | follow m2
grep 'mesarch join agent$' init.out | follow a1
[[ $(process_ids) = "$before" ]]
for host in m1 m2 a1; do lacks 'BOOTSTRAP\|MESARCH_JOIN' ssh -n $host "find /etc/mesarch /run -maxdepth 1 -name '*.env' -exec cat {} +"; done
ssh -n m3 mesarch user list
fails_with 127.0.0.1:5050 ssh -n m3 runuser -u nobody mesarch user list
fails_with 'root on a master' ssh -n a1 mesarch status
fails_with 'is empty' ssh -n m3 MESARCH_TOKEN= mesarch user list

# Another cluster answers for Mesos. It is installed from the archive.
for host in mesos1 node7; do
  upload $host "$dist"/mesarch-*.tar.xz
  upload $host "$dist/SHA256SUMS"
  {
    echo apt-get install --yes xz-utils
    sed -n '/^## Without the package/,$p' "$install" | blocks
  } | follow $host
done
follow mesos1 <<'EOF'
printf '[master]\nlisten = "10.0.0.11:5050"\nraft-listen = "10.0.0.11:5052"\ninsecure = true\nbootstrap = true\n' >/etc/mesarch/mesarch.toml
systemctl start mesarch-master
export MESARCH_MASTER=mesos1
mesarch quota set web --limit cpus:7
mesarch weights set web=2.5
mkdir /etc/mesos
echo 'shop old-password' >/etc/mesos/credentials
echo '{"register_frameworks": [{"principals": {"values": ["shop"]}, "roles": {"values": ["web"]}}],
  "run_tasks": [{"principals": {"type": "ANY"}, "users": {"values": ["nobody"]}}]}' >/etc/mesos/acls.json
EOF
follow node7 <<'EOF'
mv /usr/local/bin/mesarch /opt/mesos
rm /usr/local/lib/systemd/system/mesarch-*
printf '[Service]\nExecStart=/opt/mesos agent --insecure --master=mesos1 --listen=10.0.0.17:5051 --hostname=node7 --work-dir=/var/lib/mesos
[Install]\nWantedBy=multi-user.target\n' >/etc/systemd/system/mesos-slave.service
systemctl daemon-reload
systemctl enable --now mesos-slave
# A drain would let a detached run finish, unlike a task of Mesos.
systemd-run /opt/mesos run --master=mesos1 sleep 1000
until /opt/mesos get tasks --master=mesos1 | grep running; do sleep 1; done
EOF

blocks <"$moving" | follow m1
ssh -n mesos1 mesarch run --master=mesos1 true
follow m1 <<'EOF'
mesarch acl test prometheus run_tasks nobody | grep denied
mesarch quota get | grep 'web.*7'
mesarch weights get | grep 'web.*2.5'
# A credential turns the keys of the local master off, so the address and the CA need another source.
export MESARCH_MASTER=10.0.0.1 MESARCH_CA_FILE=~/mesarch-ca.pem
MESARCH_USER=shop MESARCH_TOKEN=old-password mesarch run --role=web --user=nobody true
EOF
scrapes_all() { ssh -n a2 promtool query instant http://localhost:9090 "'sum(2 * up - 1)'" | grep '=> 5 '; }
eventually scrapes_all

# check_join ROLE HOST: a wrong token does not hinder the right one, and no process has a token in its arguments.
# shellcheck disable=SC2029 # Only this machine knows the role.
check_join() {
  local role=$1 host=$2 token joining
  token=$(ssh -n m1 mesarch join-token create "$role")
  fails_with 'cannot join the cluster.*repeat this command' ssh "$host" mesarch join "$role" <<<"${token/@/wrong@}"
  fails_with disabled ssh -n "$host" systemctl is-enabled "mesarch-$role"

  ssh "$host" mesarch join "$role" <<<"$token" &
  joining=$!
  while kill -0 $joining 2>/dev/null; do
    ps -eww -o args
    sleep 0.1
  done >processes
  wait $joining
  grep "^mesarch join $role" processes
  lacks "${token%@*}" cat processes
}
check_join agent m3
prints 'm3.*active' ssh -n m1 mesarch get agents
check_join master a1

# A master that has lost its disk creates no second cluster.
ssh -n m2 'systemctl stop mesarch-master && rm -r /var/lib/mesarch/master'
fails_with 'connects to this one' ssh -n m2 mesarch init

# An agent needs packet rules, and both commands warn of a public address.
ssh -n node7 'systemctl stop mesos-slave && ip address add 203.0.113.17/32 dev lo'
ssh -n node7 mesarch init --listen 203.0.113.17 2>&1 | tee public.out
grep '203.0.113.17 is a public address' public.out
token=$(ssh -n node7 mesarch join-token create agent)
fails_with 'cannot set the packet rules' ssh node7 setpriv --bounding-set=-net_admin --inh-caps=-net_admin mesarch join agent <<<"$token"
prints '203.0.113.17 is a public address' ssh node7 mesarch join agent <<<"$token"
