# shellcheck shell=bash
# Docker Engines, a registry and images. Engine N is the server dockerN on the machine aN.

# spawn_engine NAME MACHINE [FLAG]...: starts an engine with the folder NAME and the socket NAME.sock.
spawn_engine() {
  spawn "$1" "$2" dockerd --data-root="${work:?}/$1" --host="unix://$work/$1.sock" --exec-root="/run/$1" --pidfile="/run/$1.pid" \
    --insecure-registry=10.0.0.0/24 "${@:3}"
}

# start_engine N [FLAG]...: starts engine N, and does not wait for it.
start_engine() { spawn_engine "docker$1" "a$1" "${@:2}"; }

# engine N ARGUMENT...: runs `docker` with engine N.
engine() { command docker --host="unix://$work/docker$1.sock" "${@:2}"; }

# await_engine N: waits until engine N answers.
await_engine() { eventually engine "$1" version >/dev/null; }

# use_engine N: waits for engine N, and makes it the default of `docker`.
use_engine() {
  await_engine "$1"
  export DOCKER_HOST=unix://$work/docker$1.sock
}

# prepare_user_namespaces: writes the engine's settings from the installation guide to daemon.json, for --config-file.
prepare_user_namespaces() {
  block json how-to/install.md >"$work/daemon.json"

  # An engine adds the user for `userns-remap` to this copy of /etc.
  mkdir "$work"/{etc,etc-work}
  mount -t overlay -o "lowerdir=/etc,upperdir=$work/etc,workdir=$work/etc-work" etc /etc
}

# start_registry: starts a registry without TLS at $registry. Variables REGISTRY_… add settings.
start_registry() {
  echo "{ version: 0.1, log: { level: error, accesslog: { disabled: true } }, http: { addr: '${registry:?}' },
    storage: { filesystem: { rootdirectory: $work/registry } } }" >"$work/registry.yml"
  spawn registry hub docker-registry serve "$work/registry.yml"
}

# import_image N NAME [INSTRUCTION]...: creates an image in engine N from the tar archive on the standard input.
import_image() {
  local instructions=('ENV PATH=/bin:/usr/bin' "${@:3}")
  engine "$1" import "${instructions[@]/#/--change=}" - "$2" >/dev/null
}

# busybox_root FOLDER: creates a root file system with busybox, and with the text "a page" in /www/index.html.
busybox_root() {
  local name
  mkdir -p "$1"/{bin,tmp,etc,proc,sys,dev,www}
  cp /bin/busybox "$1/bin/"
  for name in $(/bin/busybox --list); do
    [[ $name == busybox ]] || ln -sf busybox "$1/bin/$name"
  done
  echo root:x:0:0::/:/bin/sh >"$1/etc/passwd"
  echo 'a page' >"$1/www/index.html"
} 9>/dev/null

# postgres_archive: prints a tar archive with busybox, Python, PostgreSQL and /shop.py. The script must call `needs postgres 2`.
postgres_archive() {
  # Like the official image, this command starts as root, and gives the folder to the server's user.
  install -D /dev/stdin "$work/postgres/bin/as-postgres" <<'END'
#!/bin/sh -e
chown postgres /var/lib/postgresql/data
chmod 700 /var/lib/postgresql/data
exec su postgres -c 'exec entrypoint postgres'
END
  tar -c -C "${third_party["postgres"]:?}/root" . -C "$work/postgres" ./bin/as-postgres -C "${repository:?}/ops/examples/shop/web" ./shop.py
}
