#!/usr/bin/env bash
# Installs Spark into the folder $1, once, and compiles the class that takes the place of Mesos' JNI library.
set -euo pipefail
here=${BASH_SOURCE%/*}
source "$here/../apt.sh"
apt_install default-jdk-headless
source "$here/../environment.sh"

"${pip[@]}" install pyspark==3.5.10
ln --symbolic "$("$venv/bin/python" -c 'import pyspark; print(pyspark.__path__[0])')" "$venv/spark"
javac -cp "$venv/spark/jars/*" -d "$venv/classes" "$here/MesosSchedulerDriver.java"
touch "$venv/ready"
