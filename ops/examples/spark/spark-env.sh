# shellcheck shell=bash
# Spark's programs read this file when they start. Executors inherit the variables from their worker.

export SPARK_CONF_DIR=$MESOS_SANDBOX/conf
export SPARK_LOCAL_DIRS=$MESOS_SANDBOX/scratch
export SPARK_WORKER_DIR=$MESOS_SANDBOX/work
export SPARK_DAEMON_MEMORY=256m
# The web pages of the master and the workers listen at this address. They have no authentication.
export SPARK_LOCAL_IP=127.0.0.1
mkdir -p "$SPARK_CONF_DIR"

# The secret is in a file, because all users of a machine can read command lines.
install --mode 600 /dev/stdin "$SPARK_CONF_DIR/spark-defaults.conf" <<END
spark.master               $SPARK_URL
spark.driver.host          $MESARCH_HOST
spark.authenticate         true
spark.authenticate.secret  $SPARK_SECRET
spark.master.rest.enabled  false
spark.ui.enabled           false
spark.ui.killEnabled       false
END

# The default user of a team has no account, and Hadoop's login fails without one. nss_wrapper shows an account to these programs only.
export NSS_WRAPPER_PASSWD=$SPARK_CONF_DIR/passwd
export NSS_WRAPPER_GROUP=$SPARK_CONF_DIR/group
echo "spark:x:$(id -u):$(id -g)::$MESOS_SANDBOX:/bin/sh" >"$NSS_WRAPPER_PASSWD"
echo "spark:x:$(id -g):" >"$NSS_WRAPPER_GROUP"
export LD_PRELOAD=libnss_wrapper.so
