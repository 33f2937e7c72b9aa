"""TLS between the socket of a client and its `ClientConnection`, which uses it like a plain transport.

    socket -> buffer of the worker -> _incoming -> _tls -> buffer of the client connection
    socket <- writelines           <- _outgoing <- _tls <- responses

asyncio and uvloop have such a class, too. Theirs begins to count a client after the handshake, and keeps a buffer of
256 KiB per connection, and the memory of the largest response. Here, idle connections share one buffer, and OpenSSL
receives and returns at most `CHUNK_BYTES` at once, because its memory buffers (`MemoryBIO`) never shrink.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Callable, Iterable
from typing import Any, cast

from redbroker.broker.connections.handshakes import Handshakes

CHUNK_BYTES = 65_536
RECORD_BYTES = 16_384
"""The largest TLS record (RFC 8446, section 5.1). OpenSSL encrypts one per call."""
HANDSHAKE_RECORD_TYPE = 22
"""The first byte from a client with TLS (RFC 8446, section 5.1). A Kafka request begins with 0."""


class TlsTransport(asyncio.BufferedProtocol, asyncio.Transport):
    """Encrypts one connection. It sits between the socket and the protocol object that serves the client.

    To the socket, it is a protocol. After the handshake, it creates the serving protocol with `make_client`, and acts
    as its transport.

    `Handshakes` decides when the handshake continues, and ends those that take too long. `buffer` receives the bytes of
    all connections, and has `CHUNK_BYTES`.
    """

    __slots__ = (
        "_buffer",
        "_client",
        "_closing",
        "_context",
        "_handshake_bytes",
        "_handshakes",
        "_incoming",
        "_make_client",
        "_outgoing",
        "_reading",
        "_socket",
        "_tls",
        "host",
        "listener",
    )

    def __init__(
        self,
        listener: str,
        context: ssl.SSLContext,
        buffer: memoryview,
        handshakes: Handshakes,
        make_client: Callable[[], Any],
    ) -> None:
        self.listener = listener
        self._buffer = buffer
        self.host = "local"
        self._handshakes = handshakes
        self._make_client = make_client
        self._client: Any = None
        self._context = context
        self._handshake_bytes = b""  # only during the handshake
        # These three are None until the handshake begins.
        self._incoming: Any = None
        self._outgoing: Any = None
        self._tls: Any = None
        self._socket = cast("asyncio.Transport", None)
        self._reading = True
        self._closing = False

    # --- calls of the socket ----------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Wait for the handshake of the client."""
        self._socket = cast("asyncio.Transport", transport)
        peer = transport.get_extra_info("peername")
        if isinstance(peer, tuple):
            self.host = str(peer[0])
        self._handshakes.begin(self)

    def get_buffer(self, sizehint: int) -> memoryview:
        """Return the buffer that all connections share."""
        return self._buffer

    def buffer_updated(self, nbytes: int) -> None:
        """Decrypt received bytes for the client connection. During the handshake, keep them for its next step."""
        if self._closing:
            return
        if self._client is not None:  # the handshake is complete
            self._incoming.write(self._buffer[:nbytes])
            self._decrypt_and_deliver()
        elif self._tls is None and self._buffer[0] != HANDSHAKE_RECORD_TYPE:  # the very first byte is not TLS
            self._handshakes.reject_plain_text(self)
        else:
            self._handshake_bytes = bytes(self._buffer[:nbytes])
            self._socket.pause_reading()  # until `continue_handshake`, so that the client cannot fill the memory
            self._handshakes.continue_soon(self)

    def pause_writing(self) -> None:
        """Notify the client connection that the write buffer of the socket is full."""
        if self._client is not None:
            self._client.pause_writing()

    def resume_writing(self) -> None:
        """Notify the client connection that the write buffer of the socket has room again."""
        if self._client is not None:
            self._client.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Notify the client connection that the socket is closed, or end the handshake if there is none yet."""
        self._closing = True
        client = self._client
        self._client = None  # ends the reference cycle, so that the memory is free at once
        if client is None:
            self._handshakes.forget(self)
        else:
            client.connection_lost(exc)

    # --- the handshake ----------------------------------------------------------------------------------------

    def continue_handshake(self) -> bool:
        """Continue the handshake with the received bytes. Return True when it is complete. Raises ssl.SSLError."""
        if self._tls is None:
            self._incoming = ssl.MemoryBIO()
            self._outgoing = ssl.MemoryBIO()
            self._tls = self._context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self._incoming.write(self._handshake_bytes)
        self._handshake_bytes = b""
        try:
            self._tls.do_handshake()
        except ssl.SSLWantReadError:
            self._socket.resume_reading()
            return False
        finally:
            self._send_outgoing()  # also after an error: the client then gets a TLS alert with the reason
        return True

    def begin_serving(self) -> None:
        """Begin to serve the client. It may have sent its first request together with the end of the handshake."""
        self._client = self._make_client()
        self._client.connection_made(self)
        if not self._closing:
            self._socket.resume_reading()
            self._decrypt_and_deliver()

    # --- calls of the client connection -----------------------------------------------------------------------

    def writelines(self, list_of_data: Iterable[Any]) -> None:
        """Encrypt and send these bytes. Small responses share a TLS record, because each record costs time.

        A large response leaves in chunks, so that the client decrypts one while the worker encrypts the next.
        """
        if self._closing:
            return
        segments = list(list_of_data)
        if len(segments) > 1 and sum(map(len, segments)) <= RECORD_BYTES:
            segments = [b"".join(segments)]
        encrypt = self._tls.write
        outgoing = self._outgoing
        encrypted = []
        try:
            for segment in segments:
                position = 0
                end = len(segment)
                if end > RECORD_BYTES:
                    segment = memoryview(segment)  # so that its slices are no copies
                while position < end:
                    if position == 0 and end <= RECORD_BYTES:  # most segments are small, and need no slice
                        position += encrypt(segment)
                    else:
                        position += encrypt(segment[position : position + RECORD_BYTES])
                    if outgoing.pending >= CHUNK_BYTES:  # empty OpenSSL's buffer early, because it never shrinks
                        encrypted.append(outgoing.read())
                        # Once the socket is full, the rest goes in one call, so that `pause_writing` counts all of it.
                        if not self._socket.get_write_buffer_size():
                            self._socket.write(encrypted.pop())
                        if self._socket.is_closing():
                            return
        except ssl.SSLError:
            self.abort()
            return
        encrypted.append(outgoing.read())
        self._socket.writelines(encrypted)

    def write(self, data: Any) -> None:
        """Encrypt and send these bytes."""
        self.writelines((data,))

    def pause_reading(self) -> None:
        """Stop receiving. Bytes that have already arrived stay encrypted until `resume_reading`."""
        self._reading = False
        self._socket.pause_reading()

    def resume_reading(self) -> None:
        """Receive again, and soon deliver the bytes that were left over when reading was paused."""
        self._reading = True
        self._socket.resume_reading()
        if self._incoming.pending or self._tls.pending():
            asyncio.get_running_loop().call_soon(self._decrypt_and_deliver)

    def close(self) -> None:
        """Send TLS's closing message (close_notify), and close the socket after all buffered bytes are sent."""
        if self._closing:
            return
        self._closing = True
        if self._tls is not None:
            with contextlib.suppress(ssl.SSLError):  # the client has not closed yet, or the handshake is incomplete
                self._tls.unwrap()
            self._send_outgoing()
        self._socket.close()

    def abort(self) -> None:
        """Close the socket at once."""
        self._closing = True
        self._socket.abort()

    def is_closing(self) -> bool:
        return self._closing or self._socket.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        """Return `ssl_object`, which has the certificate of the client, or a value of the socket."""
        return self._tls if name == "ssl_object" else self._socket.get_extra_info(name, default)

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._socket.set_write_buffer_limits(high, low)

    def get_write_buffer_size(self) -> int:
        """Return the number of encrypted bytes that wait to be sent."""
        return self._socket.get_write_buffer_size()

    # --- private ----------------------------------------------------------------------------------------------

    def _decrypt_and_deliver(self) -> None:
        """Decrypt the received bytes into the buffer of the client connection, and notify it whenever that is full.

        Stop while reading is paused. Close the socket if the client has ended TLS, and abort it after an error of TLS.
        """
        client = self._client
        incoming = self._incoming
        decrypt = self._tls.read
        has_more = True
        try:
            while has_more and self._reading and not self._closing:
                buffer = client.get_buffer(sizehint=-1)  # asyncio's value for any size
                buffer_bytes = len(buffer)
                filled_bytes = 0
                client_has_closed = False
                try:
                    while has_more and filled_bytes < buffer_bytes:
                        nbytes = decrypt(buffer_bytes, buffer[filled_bytes:] if filled_bytes else buffer)
                        filled_bytes += nbytes
                        client_has_closed = not nbytes
                        has_more = not client_has_closed and bool(incoming.pending or self._tls.pending())
                except ssl.SSLWantReadError:
                    has_more = False  # the rest of a record is missing
                if filled_bytes:
                    client.buffer_updated(filled_bytes)
                if client_has_closed:
                    self.close()
        except ssl.SSLError:
            self._send_outgoing()
            self.abort()
            return
        if self._outgoing.pending:  # while decrypting, OpenSSL may have answered a TLS message, such as a key update
            self._send_outgoing()

    def _send_outgoing(self) -> None:
        """Send the bytes that OpenSSL has produced itself, for example for the handshake or an alert."""
        if self._outgoing.pending:
            self._socket.write(self._outgoing.read())
