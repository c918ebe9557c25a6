# A Spark 4 cluster with its master on the agent $SPARK_HOST, whose name all agents must resolve, and one application.
# The agents need Java, Python, nss_wrapper, and Spark in $SPARK_HOME. A team needs `mesarch team add TEAM --agent-network`.
# Whoever has the secret runs code as the team: see ops/docs/how-to/spark.md.
#
#   SPARK_HOME=/opt/spark SPARK_HOST=node1 SPARK_SECRET=$(openssl rand -hex 32) mesarch stack deploy ops/examples/spark/compose.yml
#   mesarch job logs spark/squares
name: spark
x-node: &node
  environment:
    PATH: ${SPARK_HOME:?}/bin:/usr/bin:/bin
    SPARK_HOME: ${SPARK_HOME}
    SPARK_CONF_DIR: configs
    SPARK_URL: spark://${SPARK_HOST:?}:${SPARK_PORT:-7077}
    SPARK_SECRET: ${SPARK_SECRET:?}
  configs: [spark-env.sh]
services:
  master:
    <<: *node
    command: exec spark-class org.apache.spark.deploy.master.Master --host ${SPARK_HOST} --port ${SPARK_PORT:-7077} --webui-port 0
    healthcheck: { test: [CMD, bash, -c, ": </dev/tcp/${SPARK_HOST}/${SPARK_PORT:-7077}"], start_period: 5m }
    restart: always
    deploy:
      placement: { constraints: ["node.hostname == ${SPARK_HOST}"] }
      resources:
        reservations: { cpus: 0.5, memory: 512M }
        limits: { memory: 512M }
  worker:
    <<: *node
    # The executors get half of the memory. The rest is for the worker, for Java itself and for Python.
    command: exec spark-class org.apache.spark.deploy.worker.Worker --host $$MESARCH_HOST --cores 1 --memory 1g --webui-port 0 $$SPARK_URL
    restart: always
    deploy:
      replicas: 2
      resources:
        reservations: { cpus: 1, memory: 2G }
        limits: { memory: 2G }
  squares:
    <<: *node
    command: exec spark-submit configs/squares.py
    configs: [spark-env.sh, squares.py]
    depends_on:
      master: { condition: service_healthy }
    deploy:
      mode: replicated-job
      resources:
        reservations: { cpus: 1, memory: 1536M }
        limits: { memory: 1536M }
    x-mesarch: { timeout: 1h }
configs:
  spark-env.sh: { file: spark-env.sh }
  squares.py: { file: squares.py }
