"""The image that all systems run, and the observer that records when its instances start and end.

An instance of a service starts an HTTP server, sends its label to the observer, and keeps that connection open. The connection ends with
the instance, and its source address names the worker. No time depends on polling, or on the status that a system reports.
"""

import json
import shutil
import socket
import threading
import time
from dataclasses import dataclass

from machines import HUB, REGISTRY, WORK, run, wait_until

IMAGE = f"{REGISTRY}/workload:1"
HTTP_PORT = 8080
OBSERVER_PORT = 9000

SCRIPT = f"""#!/bin/sh
# /workload service|task LABEL
export PATH=/bin LABEL=$2
report() {{ until nc {HUB} {OBSERVER_PORT} -e /bin/sh -c "$1"; do sleep 0.05; done; }}
if [ "$1" = task ]; then
  report 'echo $LABEL'
  exit 0
fi
trap 'exit 0' TERM
httpd -p {HTTP_PORT} -h /bin
# A line from the observer is the order to crash.
report 'echo $LABEL; read order; exit 0' &
wait
exit 1
"""


def publish_image():
    root = WORK / "image"
    (root / "bin").mkdir(parents=True)
    shutil.copy("/bin/busybox", root / "bin")
    for program in ("sh", "nc", "httpd", "sleep"):
        (root / "bin" / program).symlink_to("busybox")
    (root / "workload").write_text(SCRIPT)
    run("chmod", "-R", "a+rx", root)
    run("tar", "-c", "-f", WORK / "image.tar", "-C", root, ".")

    copy = ["skopeo", "copy", "--dest-tls-verify=false", f"tarball:{WORK}/image.tar", f"docker://{IMAGE}"]
    wait_until("the upload of the image", lambda: run(*copy))


@dataclass
class Instance:
    label: str
    worker: object
    connection: socket.socket
    start: float
    end: float | None = None

    def crash(self):
        self.connection.sendall(b"crash\n")


class Observer:
    def __init__(self, workers):
        self.workers = {worker.address: worker for worker in workers}
        self.instances = []
        self.listener = socket.create_server((HUB, OBSERVER_PORT))
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        while True:
            try:
                connection, (address, _) = self.listener.accept()
            except OSError:
                return
            threading.Thread(target=self.watch, args=(connection, self.workers[address]), daemon=True).start()

    def watch(self, connection, worker):
        with connection:
            instance = Instance(connection.recv(100).decode().strip(), worker, connection, time.monotonic())
            self.instances.append(instance)
            try:
                connection.recv(1)
            except ConnectionError:
                pass
            instance.end = instance.end or time.monotonic()

    def started(self, label):
        return [instance for instance in self.instances if instance.label == label]

    def running(self, label):
        return [instance for instance in self.started(label) if instance.end is None]

    def forget(self, worker):
        """Ends the instances of a worker without power, which cannot close their connections."""
        for instance in self.instances:
            if instance.worker is worker and instance.end is None:
                instance.end = time.monotonic()
                instance.connection.shutdown(socket.SHUT_RDWR)

    def history(self):
        rows = [[instance.label, instance.worker.name, instance.start, instance.end] for instance in self.instances]
        return "[\n" + ",\n".join(json.dumps(row) for row in rows) + "\n]\n"

    def close(self):
        for worker in self.workers.values():
            self.forget(worker)
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()
