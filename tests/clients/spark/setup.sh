#!/usr/bin/env bash
# Installs Spark into the folder $1, once.
set -euo pipefail
source "${BASH_SOURCE%/*}/../apt.sh"
apt_install default-jdk-headless
source "${BASH_SOURCE%/*}/../environment.sh"

"${pip[@]}" install pyspark==3.5.10
ln --symbolic "$("$venv/bin/python" -c 'import pyspark; print(pyspark.__path__[0])')" "$venv/spark"
touch "$venv/ready"
