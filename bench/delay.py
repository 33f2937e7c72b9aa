"""A proxy on 127.0.0.1 that passes all bytes on after a fixed time: `python delay.py PORT TARGET_PORT SECONDS`.

As on a network, the delays of bytes that follow each other overlap. It uses `select`, because the timers of asyncio and
epoll have only whole milliseconds.
"""

import contextlib
import os
import select
import socket
import sys
import time
from collections import deque

READ_BYTES = 256 * 1024
HELD_BYTES_MAX = 4 * 1024 * 1024


class Direction:
    """The bytes from one socket to another. Empty bytes mark the end."""

    buffer = memoryview(bytearray(READ_BYTES))

    def __init__(self, source: socket.socket, target: socket.socket) -> None:
        source.setblocking(False)
        source.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.source = source
        self.target = target
        self.held: deque[tuple[float, bytes]] = deque()
        self.nbytes = 0
        self.ended = False

    def receive(self, due_s: float) -> None:
        """Read what has arrived."""
        try:
            count = self.source.recv_into(self.buffer)
        except OSError:
            count = 0
        self.held.append((due_s, bytes(self.buffer[:count])))
        self.nbytes += count
        self.ended = not count

    def send(self, now_s: float) -> None:
        """Write what is due, as far as the target accepts it."""
        try:
            while self.held and self.held[0][0] <= now_s:
                due_s, data = self.held[0]
                if not data:
                    self.target.shutdown(socket.SHUT_WR)
                elif (count := self.target.send(data)) < len(data):
                    self.held[0] = due_s, data[count:]
                    self.nbytes -= count
                    return
                self.nbytes -= len(self.held.popleft()[1])
        except BlockingIOError:
            return
        except OSError:
            self.held.clear()
            self.ended = True


def serve(port: int, target_port: int, delay_s: float) -> None:
    """Run until a signal ends the process. A socket is closed when no direction refers to it."""
    listener = socket.create_server(("127.0.0.1", port))
    reading: dict[socket.socket, Direction] = {}
    holding: set[Direction] = set()
    while True:
        now_s = time.perf_counter()
        full = []
        next_s = []
        for each in list(holding):
            each.send(now_s)
            if each.ended or each.nbytes >= HELD_BYTES_MAX:
                reading.pop(each.source, None)
            else:
                reading[each.source] = each
            if not each.held:
                holding.remove(each)
            elif each.held[0][0] <= now_s:
                full.append(each.target)
            else:
                next_s.append(each.held[0][0])
        timeout_s = max(0.0, min(next_s) - time.perf_counter()) if next_s else None
        for ready in select.select([listener, *reading], full, [], timeout_s)[0]:
            if ready is listener:
                reading |= accept(listener, target_port)
            else:
                reading[ready].receive(time.perf_counter() + delay_s)
                holding.add(reading[ready])


def accept(listener: socket.socket, target_port: int) -> dict[socket.socket, Direction]:
    """Both directions of a new connection, by their source. If the server is not there, the connection ends."""
    try:
        client = listener.accept()[0]
        server = socket.create_connection(("127.0.0.1", target_port), 1.0)
    except OSError:
        return {}
    return {client: Direction(client, server), server: Direction(server, client)}


if __name__ == "__main__":
    with contextlib.suppress(OSError, AttributeError):  # as root on Linux, it does not wait for a free core
        os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    serve(int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]))
