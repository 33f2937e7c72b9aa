"""How a large response reaches the socket. test_connection.py runs all its tests with TLS, too."""

import contextlib
import random
import ssl
from collections.abc import Iterable
from unittest.mock import Mock

import pytest

from redbroker.broker.connections.connection import WRITE_BUFFER_BYTES
from redbroker.broker.connections.tls_transport import CHUNK_BYTES, TlsTransport
from tests.support.certificates import Authority
from tests.support.raw import trusting

RESPONSE = random.Random(1).randbytes(2_000_000)


class Peer:
    """A client with TLS behind a socket. The socket is full after `room` writes, and closes after `lifetime` writes."""

    def __init__(self, context: ssl.SSLContext) -> None:
        self.sizes: list[int] = []
        self.room = 1_000
        self.lifetime = 1_000
        self.incoming = ssl.MemoryBIO()
        outgoing = ssl.MemoryBIO()
        self.tls = trusting().wrap_bio(self.incoming, outgoing)
        socket = Mock(write=self.write, writelines=self.writelines)
        socket.get_write_buffer_size = lambda: sum(self.sizes[self.room :])
        socket.is_closing = lambda: len(self.sizes) >= self.lifetime
        buffer = memoryview(bytearray(CHUNK_BYTES))
        client = Mock(get_buffer=lambda sizehint: memoryview(bytearray(100)))
        self.transport = TlsTransport("public", context, buffer, handshakes=Mock(), make_client=lambda: client)
        self.transport.connection_made(socket)
        for _ in range(2):
            with contextlib.suppress(ssl.SSLWantReadError):
                self.tls.do_handshake()
            data = outgoing.read()
            buffer[: len(data)] = data
            self.transport.buffer_updated(len(data))
            self.transport.continue_handshake()
        self.sizes.clear()

    def write(self, data: bytes) -> None:
        self.sizes.append(self.incoming.write(data))

    def writelines(self, chunks: Iterable[bytes]) -> None:
        self.write(b"".join(chunks))

    def read_all(self) -> bytes:
        records = []
        while self.incoming.pending:
            records.append(self.tls.read(CHUNK_BYTES))
        return b"".join(records)


@pytest.fixture
def peer(authority: Authority) -> Peer:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(authority.issue("worker", "127.0.0.1").both)
    return Peer(context)


def test_a_response_leaves_in_chunks_until_the_socket_is_full(peer: Peer) -> None:
    peer.room = 2
    peer.transport.write(RESPONSE)
    *chunks, _rest = peer.sizes
    assert len(chunks) == 3
    assert max(chunks) < WRITE_BUFFER_BYTES, "only the last write may pause: then the budget counts all unread bytes"
    assert peer.read_all() == RESPONSE


def test_nothing_more_is_written_after_a_write_has_closed_the_socket(peer: Peer) -> None:
    peer.lifetime = 2
    peer.transport.write(RESPONSE)
    assert len(peer.sizes) == 2
