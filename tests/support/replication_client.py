"""A client that acts as a replica, like migration tools: it reads the replication stream and acknowledges it."""

import contextlib
import re
import socket
import threading
from collections.abc import Iterator

import hiredis

from tests.support.servers import Server

ACKNOWLEDGE_S = 0.02


@contextlib.contextmanager
def replication_client(master: Server, *, port: int = 0, ahead: int = 0) -> Iterator[None]:
    """Replicate during the block, and acknowledge everything that the master has written, or `ahead` bytes more.

    `port`: the port that it announces; none by default, like `redis-cli --replica`.
    """
    with socket.create_connection(("127.0.0.1", master.port), 5) as link:
        for words in (*([("listening-port", port)] if port else []), ("capa", "eof", "capa", "psync2")):
            link.sendall(hiredis.pack_command(("REPLCONF", *words)))
            assert link.recv(100) == b"+OK\r\n"  # PSYNC fails if a reply has not arrived yet
        link.sendall(hiredis.pack_command(("PSYNC", "?", "-1")))
        done = threading.Event()
        threads = [
            threading.Thread(target=_read, args=(link,)),
            threading.Thread(target=_acknowledge, args=(link, master, ahead, done)),
        ]
        for thread in threads:
            thread.start()
        try:
            yield
        finally:
            done.set()
            link.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join()


def _read(link: socket.socket) -> None:
    with contextlib.suppress(OSError):
        while link.recv(1 << 20):
            pass


def _acknowledge(link: socket.socket, master: Server, ahead: int, done: threading.Event) -> None:
    with contextlib.suppress(OSError, hiredis.ReplyError):
        while not done.wait(ACKNOWLEDGE_S):
            offset = re.search(rb"master_repl_offset:(\d+)", master.command("INFO", "replication"))
            assert offset is not None
            link.sendall(hiredis.pack_command(("REPLCONF", "ACK", int(offset[1]) + ahead)))
