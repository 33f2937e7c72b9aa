"""Read frames with a length prefix from a byte stream.

    scratch buffer, one per worker      | size a | frame a | size b | frame b | size c | fra     copied as bytes
    own buffer, per incomplete frame                                             | frame c · · · |   received in place

All connections of a worker receive into one scratch buffer. The event loop requests and fills a buffer in one
iteration. Therefore the scratch buffer is empty between iterations, and an idle connection needs no buffer. Complete
frames are copied as `bytes`. An incomplete frame moves to its own buffer, which receives the rest without further
copies.

The size that a client announces needs no memory. The buffer of an incomplete frame never exceeds `FIRST_BYTES` or
`GROWTH` times the received bytes. `FrameBudget` counts these buffers.
"""

from __future__ import annotations

from redbroker.wire.frame import SIZE, new_buffer

SCRATCH_BYTES = 262_144
FIRST_BYTES = 16_384
"""The first buffer of an incomplete frame. Smaller frames get a buffer of their size."""
GROWTH = 4
LARGE_BYTES = 16_384
SIZE_BYTES = SIZE.size
REQUEST_BYTES_MIN = 8  # api key, version, correlation id
HTTP = "it uses HTTP, but this is the port for Kafka clients; fix: connect to http_port"
REDIS = "it takes this port for a Redis server; fix: correct its storage_url"
OTHER_CLIENTS = {
    b"\x16\x03": "it uses TLS, but this listener does not; fix: connect to a listener with ssl:// or sasl_ssl:// (see"
    " the setting listeners), or remove security.protocol from the client",
    b"GET ": HTTP,
    b"HEAD": HTTP,
    b"POST": HTTP,
    **{b"*%d\r\n" % words: REDIS for words in range(1, 10)},
}
"""The first bytes from clients with another protocol, and what the operator can do."""

Frame = bytes | bytearray


class FrameReader:
    """The frames that one connection receives: receive into `buffer()`, then `received(n)` returns complete frames.

    If a size is below the smallest request or above `frame_bytes_max`, the rest of the stream cannot be read. `broken`
    then contains the reason. The frames before it are still returned.
    """

    __slots__ = ("_filled", "_frame", "_head", "_scratch", "_size", "_view", "broken", "frame_bytes_max", "held_bytes")

    def __init__(self, scratch: memoryview, frame_bytes_max: int) -> None:
        self._scratch = scratch
        self.frame_bytes_max = frame_bytes_max
        self._head = b""  # up to three bytes of an incomplete size
        self._frame: bytearray | None = None
        self._view = scratch
        self._size = 0
        self.broken = ""
        self._filled = 0  # received bytes of the incomplete frame
        self.held_bytes = 0  # the size of its buffer

    @property
    def unfinished(self) -> bool:
        """True if a frame is incomplete."""
        return self._frame is not None or bool(self._head)

    def buffer(self) -> memoryview:
        """Return the buffer for the next bytes. It is valid until the next call of `received`."""
        if self._frame is not None:
            return self._view[self._filled :]
        if self._head:
            self._scratch[: len(self._head)] = self._head
            return self._scratch[len(self._head) :]
        return self._scratch

    def received(self, nbytes: int) -> list[Frame]:
        """Return the frames, without their sizes, that the last `nbytes` completed."""
        if self._frame is None:
            return self._split(len(self._head) + nbytes)
        self._filled += nbytes
        if self._filled < self.held_bytes:
            return []
        if self._filled < self._size:
            self._enlarge(self._view)
            return []
        frame = self._frame
        self._frame = None
        self._view = self._scratch
        self.held_bytes = 0
        return [frame]

    def _split(self, end: int) -> list[Frame]:
        """Return the complete frames in the scratch buffer, and keep the rest."""
        frames: list[Frame] = []
        scratch = self._scratch
        pos = 0
        self._head = b""
        while end - pos >= SIZE_BYTES:
            size: int = SIZE.unpack_from(scratch, pos)[0]
            if not REQUEST_BYTES_MIN <= size <= self.frame_bytes_max:
                start = SIZE.pack(size)
                reasons = (reason for first, reason in OTHER_CLIENTS.items() if start.startswith(first))
                self.broken = next(reasons, f"a frame announces {size} bytes")
                return frames
            pos += SIZE_BYTES
            if end - pos < size:
                self._size = size
                self._filled = end - pos
                self._enlarge(scratch[pos:end])
                return frames
            received = scratch[pos : pos + size]
            # The worker keeps a large batch for consumers, and writes its offset into it.
            frames.append(bytearray(received) if size >= LARGE_BYTES else bytes(received))
            pos += size
        self._head = bytes(scratch[pos:end])
        return frames

    def _enlarge(self, received: memoryview) -> None:
        """Create a larger buffer for the incomplete frame. In total, this copies at most a third of the frame."""
        self.held_bytes = min(self._size, max(FIRST_BYTES, GROWTH * self._filled))
        self._frame = new_buffer(None, self.held_bytes)
        self._view = memoryview(self._frame)
        self._view[: self._filled] = received
