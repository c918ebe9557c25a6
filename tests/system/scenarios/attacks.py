"""The attacks and probes of isolation.sh that need more than busybox: attacks.py NAME ADDRESS PORT [ARGUMENT]..."""

import socket
import struct
import sys
import time


def flood(address, source, count):
    """Sends SYNs with a forged source."""
    ends = socket.inet_aton(source) + socket.inet_aton(address[0])
    raw = socket.socket(socket.AF_INET, socket.SOCK_RAW, socket.IPPROTO_RAW)
    for port in range(2000, 2000 + int(count)):
        start = struct.pack("!HHIIBBH", port, address[1], 1, 0, 0x50, 2, 999)
        total = sum(struct.unpack("!14H", ends + struct.pack("!HH", 6, 20) + start))
        segment = start + struct.pack("!HH", -total % 0xFFFF, 0)
        raw.sendto(struct.pack("!BBHHHBBH", 0x45, 0, 40, 0, 0, 64, 6, 0) + ends + segment, address)
        time.sleep(0.005)


def burst(address):
    """Begins many connections at once, and abandons them."""
    for _ in range(1000):
        with socket.socket() as client:
            client.setblocking(False)
            client.connect_ex(address)


def echo(address):
    """Returns each datagram to its sender."""
    with socket.socket(type=socket.SOCK_DGRAM) as server:
        server.bind(address)
        while True:
            server.sendto(*server.recvfrom(100))


def ask(address):
    """Sends a datagram, and fails without a reply from the same address."""
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(10)
        client.connect(address)
        client.send(b"hello")
        client.recv(100)


globals()[sys.argv[1]]((sys.argv[2], int(sys.argv[3])), *sys.argv[4:])
