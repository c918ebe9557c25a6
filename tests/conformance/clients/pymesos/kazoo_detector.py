"""Prints each new leader and each lost session that kazoo reports. kazoo is installed with pymesos.

usage: kazoo_detector.py HOSTS PATH
"""

import json
import sys
import threading

from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import NoAuthError, NoNodeError


def main():
    hosts, path = sys.argv[1:]
    client = KazooClient(hosts, auth_data=[("digest", "user:password")])
    client.add_listener(lambda state: state == KazooState.LOST and print("LOST", flush=True))
    client.start(timeout=60)
    try:
        client.retry(client.create, path + "/mine")
        raise SystemExit("a write was accepted")
    except NoAuthError:
        pass
    last = None

    @client.ChildrenWatch(path)
    def report(children):
        nonlocal last
        (child,) = children
        if child == last:
            return
        try:
            data, _ = client.retry(client.get, path + "/" + child)
        except NoNodeError:
            # The watch fires again for the next leader.
            return
        last = child
        print("LEADER", json.loads(data)["pid"], flush=True)

    threading.Event().wait()


if __name__ == "__main__":
    main()
