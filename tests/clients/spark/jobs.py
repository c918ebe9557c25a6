"""Runs Spark jobs across changes of the leader: jobs.py MASTER

Job N begins after N changes, on a new executor: only a scheduler that gets offers can start one.
"""

import os
import sys
import time

from pyspark import SparkConf, SparkContext

settings = {
    "spark.mesos.executor.home": os.environ["SPARK_HOME"],
    "spark.executor.memory": "512m",
    "spark.executor.cores": "1",
    "spark.cores.max": "1",
    "spark.driver.host": "127.0.0.1",
    "spark.executorEnv.SPARK_LOCAL_IP": "127.0.0.1",
    "spark.ui.enabled": "false",
}
spark = SparkContext(f"mesos://{sys.argv[1]}", "jobs", conf=SparkConf().setAll(settings.items()))
for job in range(3):
    deadline = time.monotonic() + 300
    while spark._jvm.org.apache.mesos.MesosSchedulerDriver.registrations <= job:
        assert time.monotonic() < deadline, "the driver has not registered again"
        time.sleep(0.1)
    if job > 0:
        assert spark._jsc.sc().killAndReplaceExecutor(str(job - 1))
    assert spark.parallelize(range(1000), 4).map(lambda number: number * number).sum() == 332833500
    print(f"JOB {job}", flush=True)
spark.stop()
print("DONE", flush=True)
