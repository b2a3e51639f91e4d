"""Clients that keep one connection each to a database, through all faults."""

import itertools
import random
import threading
import time

from takeover import Ledger
from takeover_engines import Engine
from testkit.checks import passed
from testkit.machines import until

CLIENTS = 3
# Keeps the database small through a long test.
PAUSE_SECONDS = 0.05
# For each client. SQLite does not share its write lock fairly.
COMMITS_PER_PHASE = 4


class Load:
    """A client ends at its first error, so a restart of its server does not go unnoticed."""

    def __init__(self, name: str, engine: Engine) -> None:
        self.name, self.engine, self.ledger = name, engine, Ledger()
        self.commits, self.is_stopping = [0] * CLIENTS, False
        self.clients = [
            threading.Thread(target=self.write, args=[number], daemon=True)
            for number in range(CLIENTS)
        ]
        for client in self.clients:
            client.start()

    def write(self, number: int) -> None:
        with self.engine.connect() as put:
            for key in itertools.count(number, CLIENTS):
                value = random.randbytes(random.randint(1, 3000)).hex()
                if self.is_stopping or not put(key, value):
                    return
                self.ledger.rows[key] = value
                self.commits[number] += 1
                time.sleep(PAUSE_SECONDS)

    def await_commits(self, when: str) -> None:
        goals = [count + COMMITS_PER_PHASE for count in self.commits]

        def has_committed() -> bool:
            is_connected = all(it.is_alive() for it in self.clients)
            assert is_connected, f"a client of {self.name} has failed {when}"
            return all(count >= goal for count, goal in zip(self.commits, goals))

        until(f"every client of {self.name} commits {when}", has_committed)

    def stop(self) -> None:
        self.is_stopping = True
        for client in self.clients:
            client.join()


def wait_out(seconds: int, loads: list[Load]) -> None:
    """Fails unless the fault stops the commits."""
    time.sleep(seconds / 2)
    before = [sum(it.commits) for it in loads]
    time.sleep(seconds / 2)
    assert before == [sum(it.commits) for it in loads], "a commit passed the fault"
    passed(f"the commits wait for {seconds} s")
