"""A TCP proxy that can close all its connections and be away for a while, as one does that restarts."""

import contextlib
import socket
import threading

from tests.support.servers import free_port

PIECE_BYTES = 65_536


class ClosingProxy:
    """Passes connections from `port` to `target_port`, in threads. It runs within `with`."""

    def __init__(self, target_port: int) -> None:
        self.port = free_port()
        self.lose_next: bytes | None = None
        """The next reply that contains these bytes is lost, and its connection is closed."""
        self._target_port = target_port
        self._lock = threading.Lock()
        self._sockets: set[socket.socket] = set()

    def __enter__(self) -> ClosingProxy:
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.stop()

    def start(self) -> None:
        """Accept connections."""
        listener = socket.create_server(("127.0.0.1", self.port))
        self._sockets.add(listener)
        threading.Thread(target=self._accept, args=[listener], daemon=True).start()

    def stop(self) -> None:
        """Close all connections, and refuse new ones until `start`.

        All stop passing data before the first is closed. Otherwise a client could report that loss on another one.
        """
        with self._lock:
            sockets = self._sockets
            self._sockets = set()
        _close(*sockets)

    def _accept(self, listener: socket.socket) -> None:
        with contextlib.suppress(OSError):
            while True:
                client, _ = listener.accept()
                self._connect(client, listener)

    def _connect(self, client: socket.socket, listener: socket.socket) -> None:
        """Connect a client to the target. Close its connection if the target is away, or the proxy has stopped."""
        try:
            target = socket.create_connection(("127.0.0.1", self._target_port))
        except OSError:
            _close(client)
            return
        with self._lock:
            if listener not in self._sockets:
                _close(client, target)
                return
            self._sockets |= {client, target}
        for source, sink in ((client, target), (target, client)):
            threading.Thread(target=self._copy, args=[source, sink, sink is client], daemon=True).start()

    def _copy(self, source: socket.socket, sink: socket.socket, has_replies: bool) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(PIECE_BYTES):
                if source not in self._sockets:
                    break
                marker = self.lose_next
                if has_replies and marker is not None and marker in data:
                    self.lose_next = None
                    break
                sink.sendall(data)
        with self._lock:
            self._sockets -= {source, sink}
        _close(source, sink)


def _close(*sockets: socket.socket) -> None:
    """Close sockets, and wake the threads that wait for them."""
    for link in sockets:
        with contextlib.suppress(OSError):
            link.shutdown(socket.SHUT_RDWR)
        link.close()
