#!/usr/bin/env bash
# Installs Java and Curator from Debian, and links the libraries that Curator needs into the folder $1, once.
set -euo pipefail

place=$1
if [[ -e "$place/ready" ]]; then
  exit 0
fi
install() {
  DEBIAN_FRONTEND=noninteractive apt-get -q -o DPkg::Lock::Timeout=300 install -y --no-install-recommends \
    default-jdk-headless libcurator-recipes-java libguava-java libslf4j-java
}
{ install || { apt-get -q update && install; }; } >&2
rm -rf "$place"
mkdir -p "$place"
ln -s /usr/share/java/{curator-{client,framework,recipes},zookeeper,zookeeper-jute,guava,slf4j-{api,simple}}.jar "$place"
touch "$place/ready"
