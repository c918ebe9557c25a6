#!/usr/bin/env bash
# A Docker Engine for tests, with everything in the folder $2. `cargo xtask system-tests` installs the Debian packages that it needs.
#
#   engine.sh prepare FOLDER   builds the root file system of an image
#   engine.sh image FOLDER     creates the image `box` in the running engine
#   engine.sh push FOLDER ADDRESS   copies the image into a registry
#   engine.sh clean FOLDER     removes all containers
#   engine.sh unmount FOLDER   unmounts what an ended engine has left
set -euo pipefail

folder=$2
export DOCKER_HOST=unix://$folder/docker.sock

prepare() {
  mkdir -p "$folder/root/"{bin,tmp,etc,proc,sys,dev,www}
  cp /bin/busybox "$folder/root/bin/"
  for name in $(/bin/busybox --list); do
    [[ $name = busybox ]] || ln -sf busybox "$folder/root/bin/$name"
  done
  echo root:x:0:0::/:/bin/sh >"$folder/root/etc/passwd"
  echo 'a page' >"$folder/root/www/index.html"
  printf '#!/bin/sh\necho "the image got: $*"\n' >"$folder/root/bin/entry"
  chmod 755 "$folder/root/bin/entry"
}

image() {
  tar -C "$folder/root" -c . | docker import --change 'ENV PATH=/bin IN_IMAGE=yes' --change 'ENTRYPOINT ["/bin/entry"]' \
    --change 'CMD ["its own command"]' - box >/dev/null
}

# Copies the image into the registry at $2.
push() {
  docker save --output "$folder/box.tar" box
  skopeo copy --quiet --dest-tls-verify=false "docker-archive:$folder/box.tar" "docker://$2/box"
}

clean() {
  docker ps --all --quiet | xargs --no-run-if-empty docker rm --force >/dev/null
}

unmount() {
  grep -o " $folder/[^ ]*" /proc/mounts | sort --reverse | xargs --no-run-if-empty umount --lazy
}

"$@"
