#!/usr/bin/env bash
# A Docker Engine for tests, with everything in the folder $2. `cargo xtask test` installs the Debian packages that it needs.
#
#   engine.sh prepare FOLDER   builds the root file system of an image
#   engine.sh image FOLDER     creates the image `box` in the running engine
#   engine.sh push FOLDER ADDRESS   copies the image into a registry
#   engine.sh disk FOLDER SIZE      gives the engine a small disk, before its start
#   engine.sh large FOLDER ADDRESS NAME MB   pushes an image with so many random megabytes, without the engine
#   engine.sh clean FOLDER     removes all containers
#   engine.sh unmount FOLDER   unmounts what an ended engine has left
source "$(dirname "$0")/../../lab/lab.sh"

folder=$2
export DOCKER_HOST=unix://$folder/docker.sock

prepare() {
  busybox_root "$folder/root"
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

disk() {
  mkdir "$folder/data"
  mount -t tmpfs -o "size=$2" engine "$folder/data"
}

large() {
  local image=$folder/large
  mkdir -p "$image"
  head -c "$4M" /dev/urandom >"$image/random"
  tar -cf "$image/layer.tar" -C "$folder/root" bin -C "$image" random
  printf '{"architecture":"%s","os":"linux","config":{},"rootfs":{"type":"layers","diff_ids":["sha256:%s"]}}' \
    "$(dpkg --print-architecture)" "$(sha256sum "$image/layer.tar" | cut -c -64)" >"$image/config.json"
  echo '[{"Config":"config.json","Layers":["layer.tar"]}]' >"$image/manifest.json"
  tar -cf "$image.tar" -C "$image" manifest.json config.json layer.tar
  skopeo copy --quiet --dest-tls-verify=false "docker-archive:$image.tar" "docker://$2/$3"
}

clean() {
  docker ps --all --quiet | xargs --no-run-if-empty docker rm --force >/dev/null
}

unmount() {
  grep -o " $folder/[^ ]*" /proc/mounts | sort --reverse | xargs --no-run-if-empty umount --lazy
}

"$@"
