"""Both ends of many connections that stay open and carry almost nothing.

quiet_clients.py serve PORT                 greets each client with one byte
quiet_clients.py connect HOST PORT COUNT    connects until the first refusal, and prints how many connections stay open
"""

import resource
import select
import socket
import sys


def serve(port):
    listener = socket.create_server(("", int(port)))
    clients = []
    while True:
        client, _ = listener.accept()
        clients.append(client)
        try:
            client.send(b".")
        except ConnectionError:
            # A health check does not wait for the greeting.
            client.close()


def connect(host, port, count):
    connections = []
    closed = select.poll()
    for _ in range(int(count)):
        try:
            connection = socket.create_connection((host, int(port)), timeout=60)
            connection.recv(1)
        except ConnectionError:
            break
        connections.append(connection)
        closed.register(connection, select.POLLIN)
    print(len(connections) - len(closed.poll(0)), "stay")


_, files_max = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (files_max, files_max))
{"serve": serve, "connect": connect}[sys.argv[1]](*sys.argv[2:])
