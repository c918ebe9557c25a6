# shellcheck shell=bash
# Runs in the virtual machine of package.sh, and checks the package, its units, and a stack in Docker.
# The machine reboots once, and the last line is PASSED.
source "$(dirname "$0")/functions.sh"

work=/root
cd "$work"
on_failure() { journalctl --no-pager -n 40 -u 'mesarch-*'; }
start_trace

address=10.0.2.15

pid() { systemctl show --property=MainPID --value "$1"; }
has_task() { mesarch get tasks | grep 'sleep.*running'; }
has_watchdog_restarted() { [[ $(systemctl show --property=NRestarts --value "$1") = 1 ]] && systemctl is-active "$1"; }
reports_memory_limit() { alice stack status shop | grep 'Memory limit exceeded'; }
# Succeeds if the published port of `web` reaches `db`, and the volume has recorded $1 starts.
serves() { [[ $(curl --silent --fail --max-time 20 "http://$address:8080/starts" | wc -l) = "$1" ]]; }
database() { pgrep --full '^sh /db.sh'; }
database_file() { cat "/sys/fs/cgroup$(cut -d: -f3 "/proc/$(database)/cgroup")/$1"; }

install_and_start() {
  dpkg --install old.deb
  test -s /usr/share/man/man1/mesarch-snapshot-save.1.gz -a -s /usr/share/bash-completion/completions/mesarch
  [[ $(systemctl is-enabled mesarch-master) = disabled ]]
  systemd-analyze verify --man=no /usr/lib/systemd/system/mesarch-*
  systemd-analyze security --threshold=20 mesarch-master | tail -1

  mesarch init --listen $address | grep 'mesarch join agent$' | bash
  mesarch weights set kept=3
  mesarch run --detach --user nobody --mem 48 sleep 1000
  eventually has_task
  [[ $(readlink "/proc/$(pgrep -x mesarch-exec)/exe") = /usr/libexec/mesarch-executor ]]
}

deploy_stack() {
  [[ $(docker info --format '{{.CgroupDriver}} {{.CgroupVersion}}') = 'systemd 2' ]]
  docker build --quiet --tag shop shop
  mesarch team add shop --publish
  mesarch user add alice --team shop --config >alice.toml
  alice stack deploy shop
  eventually serves 1
  alice exec shop/db wget -q -O - http://web/starts </dev/null
}

check_memory_limit() {
  [[ $(database_file memory.max) = $((40 << 20)) ]]
  kill -USR1 "$(database)"
  eventually reports_memory_limit
  eventually serves 2
}

check_upgrade() {
  local task master group
  task=$(pgrep -x sleep) master=$(pid mesarch-master) group=$(cut -d: -f3 "/proc/$task/cgroup")
  echo '# changed' >>/etc/mesarch/mesarch.toml
  dpkg --install new.deb
  [[ $(pid mesarch-master) = "$master" ]]
  grep changed /etc/mesarch/mesarch.toml
  # The running agent needs its replaced program for this.
  mesarch run true
  systemctl restart mesarch-master mesarch-agent
  mesarch run true
  [[ $(cut -d: -f3 "/proc/$task/cgroup") = "$group" && $(cat "/sys/fs/cgroup$group/../../memory.max") = $((48 << 20)) ]]
  test -e "/sys/fs/cgroup$group/../../../cpu.weight"
  eventually serves 2
}

check_watchdog() {
  local unit
  for unit in mesarch-master mesarch-agent; do
    mkdir "/run/systemd/system/$unit.service.d"
    printf '[Service]\nWatchdogSec=10\n' >"/run/systemd/system/$unit.service.d/short.conf"
  done
  systemctl daemon-reload
  systemctl restart mesarch-master mesarch-agent
  # The master would be restarted twice if the watchdog also ended healthy ones.
  for unit in mesarch-master mesarch-agent; do
    kill -STOP "$(pid $unit)"
    eventually has_watchdog_restarted $unit
  done
  has_watchdog_restarted mesarch-master
  eventually has_task
}

check_backups() {
  echo MESARCH_BACKUPS_KEPT=2 >/etc/mesarch/backup.env
  for _ in 1 2 3; do systemctl start mesarch-backup; done
  [[ $(find /var/lib/mesarch/backups -type f | wc -l) = 2 ]]
}

check_reboot() {
  local unit
  # systemd waits 90 s for a process that does not end.
  (($(awk '$1 == "btime" { print $2 }' /proc/stat) - $(cat rebooted) < 85))
  # With several units, `is-active` succeeds if any of them is active.
  for unit in mesarch-master mesarch-agent mesarch-backup.timer; do eventually systemctl is-active $unit; done
  mesarch run true
  eventually serves 3
  alice stack rm --yes shop
  eventually prints_nothing docker ps --all --quiet
}

check_removal() {
  cp /etc/mesarch/agent.env .
  dpkg --purge mesarch
  [[ -z $(pgrep -x mesarch) && ! -e /etc/mesarch && -z $(find /etc/systemd -name 'mesarch*') ]]
  dpkg --install old.deb
  cp agent.env /etc/mesarch/
  systemctl start mesarch-master mesarch-agent
  mesarch weights get | grep kept
  mesarch run true
}

check_restore() {
  systemctl disable --now mesarch-master
  mv /var/lib/mesarch/master lost
  cp lost/security/cluster.key .
  local backups=(/var/lib/mesarch/backups/*)
  mesarch snapshot restore "${backups[-1]}" --cluster-key cluster.key --data-dir /var/lib/mesarch/master
  bash -e restore.sh
  mesarch weights get | grep kept
  mesarch run true
}

if [[ ! -e rebooted ]]; then
  install_and_start
  deploy_stack
  check_memory_limit
  check_upgrade
  check_watchdog
  check_backups
  date +%s >rebooted
else
  check_reboot
  check_removal
  check_restore
  echo PASSED
  systemctl poweroff
fi
