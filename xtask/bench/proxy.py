"""A TCP proxy that adds a round-trip time between mounts and servers.

It listens at the servers' own addresses in a new network namespace, and connects in the namespace where it was started.
"""

import collections
import contextlib
import ctypes
import os
import selectors
import socket
import subprocess
import sys
import time

from .commands import Failure, Word, run

CLONE_NEWNET = 0x40000000


class Proxy:
    """Controls the proxy's process."""

    def __init__(self, addresses: list[str]) -> None:
        command = [sys.executable, "-m", __name__, *addresses]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        # The prefix of a command that runs behind the proxy.
        self.enter: list[Word] = ["nsenter", f"--net={self.response()}"]

    def response(self) -> str:
        assert self.process.stdout
        if line := self.process.stdout.readline().strip():
            return str(line)
        raise Failure("the delay proxy has exited")

    def set_round_trip(self, milliseconds: float) -> None:
        print(milliseconds, file=self.process.stdin, flush=True)
        self.response()

    def stop(self) -> None:
        self.process.communicate()


def listen_in_new_namespace(addresses: list[str]) -> list[socket.socket]:
    libc, outer = ctypes.CDLL(None, use_errno=True), os.open("/proc/self/ns/net", os.O_RDONLY)
    if libc.unshare(CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot create a network namespace")
    run("ip", "link", "set", "lo", "up")
    inner = os.open("/proc/self/ns/net", os.O_RDONLY)
    listeners = [socket.create_server((host, int(port))) for host, port in (it.split(":") for it in addresses)]
    if libc.setns(outer, CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), "cannot return to the first network namespace")
    print(f"/proc/{os.getpid()}/fd/{inner}", flush=True)
    return listeners


def accept(selector: selectors.BaseSelector, listener: socket.socket) -> None:
    client = listener.accept()[0]
    try:
        server = socket.create_connection(listener.getsockname())
    except OSError:
        client.close()
        return
    for one, other in ((client, server), (server, client)):
        one.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        selector.register(one, selectors.EVENT_READ, other)


def serve(addresses: list[str]) -> None:
    # Unlike epoll, select has timeouts below a millisecond.
    selector, listeners = selectors.SelectSelector(), listen_in_new_namespace(addresses)
    for listener in listeners:
        selector.register(listener, selectors.EVENT_READ)
    selector.register(sys.stdin, selectors.EVENT_READ)
    # One queue, so that a change of the delay reorders no stream.
    queue: collections.deque[tuple[float, socket.socket, bytes]] = collections.deque()
    delay = 0.0
    while True:
        for key, _ in selector.select(max(0, queue[0][0] - time.monotonic()) if queue else None):
            if not isinstance(key.fileobj, socket.socket):
                if not (line := sys.stdin.readline()):
                    return
                delay = float(line) / 2000
                print("ok", flush=True)
            elif key.fileobj in listeners:
                accept(selector, key.fileobj)
            else:
                data = b""
                with contextlib.suppress(OSError):
                    data = key.fileobj.recv(1 << 20)
                if not data:
                    selector.unregister(key.fileobj)
                queue.append((time.monotonic() + delay, key.data, data))
        while queue and queue[0][0] <= time.monotonic():
            _, receiver, data = queue.popleft()
            with contextlib.suppress(OSError):
                if data:
                    receiver.sendall(data)
                else:
                    receiver.shutdown(socket.SHUT_WR)


if __name__ == "__main__":
    serve(sys.argv[1:])
