"""Serves the SQLite database in the working directory: sqlite_server.py SYNCHRONOUS.

Each client has a process. It sends a statement per line, and receives all resulting values
on one line. An error closes its connection.
"""

import contextlib
import socketserver
import sqlite3
import sys

PORT = 5433
BUSY_SECONDS = 3600


def connect() -> sqlite3.Connection:
    database = sqlite3.connect("db", BUSY_SECONDS, isolation_level=None)
    database.execute(f"pragma synchronous={sys.argv[1]}")
    database.execute("pragma wal_autocheckpoint=100")
    return database


class Client(socketserver.StreamRequestHandler):
    def handle(self) -> None:
        with contextlib.closing(connect()) as database:
            for line in self.rfile:
                rows = database.execute(line.decode())
                values = " ".join(str(value) for row in rows for value in row)
                self.wfile.write(f"{values}\n".encode())


if __name__ == "__main__":
    with contextlib.closing(connect()) as first:
        assert first.execute("pragma journal_mode=wal").fetchone() == ("wal",)
        first.execute("create table if not exists t (k integer primary key, v text)")
    socketserver.ForkingTCPServer(("", PORT), Client).serve_forever()
