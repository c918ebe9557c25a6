"""Stores the body of each POST as an order, and lists the orders at GET. The variables PG* name the database."""

import contextlib
import http.server
import signal
import sys

import psycopg2


def query(statement, *values):
    with contextlib.closing(psycopg2.connect("")) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement, values)
        return cursor.fetchall() if cursor.description else []


class Orders(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.reply(query("SELECT item FROM orders"))

    def do_POST(self):
        item = self.rfile.read(int(self.headers["Content-Length"])).decode()
        self.reply(query("INSERT INTO orders VALUES (%s) RETURNING item", item))

    def reply(self, rows):
        body = "".join(f"{item}\n" for (item,) in rows).encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


signal.signal(signal.SIGTERM, lambda *_: sys.exit())
query("SELECT pg_advisory_xact_lock(1); CREATE TABLE IF NOT EXISTS orders (item text)")
http.server.ThreadingHTTPServer(("", 3000), Orders).serve_forever()
