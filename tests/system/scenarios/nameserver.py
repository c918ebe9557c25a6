"""nameserver.py ADDRESS NAME...: a DNS server that knows these names, with the address 10.0.0.1."""

import socket
import struct
import sys

known = [b"".join(bytes([len(label)]) + label.encode() for label in name.split(".")) for name in sys.argv[2:]]
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
while True:
    query, client = server.recvfrom(1500)
    end = query.index(0, 12)
    exists = query[12:end].lower() in known
    has_record = exists and query[end + 1 : end + 3] == b"\0\1"
    header = struct.pack("!5H", 0x8580 if exists else 0x8583, 1, has_record, 0, 0)
    record = struct.pack("!3HIH", 0xC00C, 1, 1, 1, 4) + socket.inet_aton("10.0.0.1")
    server.sendto(query[:2] + header + query[12 : end + 5] + record * has_record, client)
