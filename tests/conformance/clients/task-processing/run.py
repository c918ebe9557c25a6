"""Runs tasks with task_processing, a framework that starts Docker containers. Arguments: the master, a directory."""

import sys

from task_processing.runners.sync import Sync
from task_processing.task_processor import TaskProcessor

master, directory = sys.argv[1:]
processor = TaskProcessor()
processor.load_plugin("task_processing.plugins.mesos")
executor = processor.executor_from_config(provider="mesos_task", provider_config={"secret": "unused", "mesos_address": master, "role": "*"})
runner = Sync(executor=executor)


def run(phase, command, **settings):
    task = executor.TASK_CONFIG_INTERFACE(name=phase, cmd=command, environment={"WORD": "hello"}, **settings)
    event = runner.run(task)
    assert event.success, event
    print(phase, flush=True)


volumes = [{"mode": "RO", "container_path": "/data", "host_path": directory}]
parameters = [{"key": "memory-swap", "value": "64m"}]
run(
    "DOCKER",
    'test "$WORD" = hello && cat /data/index.html',
    image="box",
    volumes=volumes,
    docker_parameters=parameters,
)
run("IMAGE", 'test "$WORD" = hello && cat /data/index.html', image="box", containerizer="MESOS", volumes=volumes)
run("COMMAND", 'test "$WORD" = hello', containerizer="MESOS")
executor.stop()
print("DONE")
