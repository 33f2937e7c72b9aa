"""Read frames with a length prefix from a byte stream.

    scratch buffer, one per worker      | size a | frame a | size b | frame b | size c | fra     copied as bytes
    own buffer, per incomplete frame                                             | frame c · · · |   received in place

All connections of a worker receive into one scratch buffer. The event loop requests and fills a buffer in one
iteration. Therefore the scratch buffer is empty between iterations, and an idle connection needs no buffer. Complete
frames are copied as `bytes`. An incomplete frame moves to its own buffer, which receives the rest without further
copies.

The size that a client declares needs no memory. The buffer of an incomplete frame never exceeds `FIRST_BYTES` or
`GROWTH` times the received bytes. `FrameBudget` counts these buffers.
"""

from redbroker.wire.frame import SIZE, allocate_buffer

SCRATCH_BYTES = 262_144
FIRST_BYTES = 16_384
"""The first buffer of an incomplete frame. Smaller frames get a buffer of their size."""
GROWTH = 4
LARGE_BYTES = 16_384
SIZE_BYTES = SIZE.size
REQUEST_BYTES_MIN = 8  # api key, version, correlation id
HTTP_ADVICE = "it uses HTTP, but this is the port for Kafka clients; fix: connect to http_port"
REDIS_ADVICE = "it takes this port for a Redis server; fix: correct its storage_url"
OTHER_PROTOCOLS = {
    b"\x16\x03": "it uses TLS, but this listener does not; fix: connect to a listener with ssl:// or sasl_ssl:// (see"
    " the setting listeners), or remove security.protocol from the client",
    b"GET ": HTTP_ADVICE,
    b"HEAD": HTTP_ADVICE,
    b"POST": HTTP_ADVICE,
    **{b"*%d\r\n" % words: REDIS_ADVICE for words in range(1, 10)},
}
"""The first bytes from clients with another protocol, and what the operator can do."""

Frame = bytes | bytearray


class FrameReader:
    """Splits the bytes of one connection into frames: receive into `get_buffer`, then call `take_frames`.

    If a size is below `frame_bytes_min` or above `frame_bytes_max`, the rest of the stream cannot be read.
    `broken_reason` then says why. The frames before it are still returned.

    `scratch` is the receive buffer that all connections share. An incomplete frame is moved into a buffer of its own,
    which grows as more bytes arrive. `held_bytes` is the size of that buffer.
    """

    __slots__ = (
        "_filled_bytes",
        "_frame",
        "_frame_size",
        "_frame_view",
        "_partial_size",
        "_scratch",
        "broken_reason",
        "frame_bytes_max",
        "frame_bytes_min",
        "held_bytes",
    )

    def __init__(self, scratch: memoryview, frame_bytes_max: int) -> None:
        self._scratch = scratch
        self.frame_bytes_min = REQUEST_BYTES_MIN
        self.frame_bytes_max = frame_bytes_max
        self._partial_size = b""  # up to three bytes of an incomplete size
        self._frame: bytearray | None = None
        self._frame_view = scratch
        self._frame_size = 0
        self.broken_reason = ""
        self._filled_bytes = 0  # received bytes of the incomplete frame
        self.held_bytes = 0  # the size of its buffer

    @property
    def has_unfinished_frame(self) -> bool:
        """True if a frame is incomplete."""
        return self._frame is not None or bool(self._partial_size)

    def get_buffer(self) -> memoryview:
        """Return the buffer for the next bytes. It is valid until the next call of `take_frames`.

        This is the free part of the incomplete frame's own buffer, if there is one, or else the buffer that all
        connections share. If only a part of a size field has arrived, that part is first copied to the start of the
        shared buffer.
        """
        if self._frame is not None:
            return self._frame_view[self._filled_bytes :]
        if self._partial_size:
            self._scratch[: len(self._partial_size)] = self._partial_size
            return self._scratch[len(self._partial_size) :]
        return self._scratch

    def take_frames(self, nbytes: int) -> list[Frame]:
        """Process the `nbytes` that the buffer has received. Return the frames that are complete now, without sizes."""
        if self._frame is None:  # the bytes are in the shared buffer
            return self._split_scratch(len(self._partial_size) + nbytes)
        self._filled_bytes += nbytes
        if self._filled_bytes < self.held_bytes:  # the frame's own buffer still has room
            return []
        if self._filled_bytes < self._frame_size:  # that buffer is full, but the frame is larger
            self._enlarge_buffer(self._frame_view)
            return []
        frame = self._frame
        self._frame = None
        self._frame_view = self._scratch
        self.held_bytes = 0
        return [frame]

    def _split_scratch(self, end: int) -> list[Frame]:
        """Return the complete frames in the scratch buffer up to `end`, and keep an incomplete rest for later.

        At an invalid size, stop and set `broken_reason`.
        """
        frames: list[Frame] = []
        scratch = self._scratch
        position = 0
        self._partial_size = b""
        while end - position >= SIZE_BYTES:
            size: int = SIZE.unpack_from(scratch, position)[0]
            if not self.frame_bytes_min <= size <= self.frame_bytes_max:
                self.broken_reason = _explain_invalid_size(size)
                return frames
            position += SIZE_BYTES
            if end - position < size:
                self._frame_size = size
                self._filled_bytes = end - position
                self._enlarge_buffer(scratch[position:end])
                return frames
            received = scratch[position : position + size]
            # A large frame must be writable: the worker caches its batch for consumers, and sets the offset in place.
            frames.append(bytearray(received) if size >= LARGE_BYTES else bytes(received))
            position += size
        self._partial_size = bytes(scratch[position:end])
        return frames

    def _enlarge_buffer(self, received: memoryview) -> None:
        """Create a larger buffer for the incomplete frame, and copy the `received` part into it.

        The buffer grows only with the bytes that have arrived, so a client cannot take memory by declaring a large
        size. It grows by the factor `GROWTH`, which keeps the copying cheap.
        """
        self.held_bytes = min(self._frame_size, max(FIRST_BYTES, GROWTH * self._filled_bytes))
        self._frame = allocate_buffer(None, self.held_bytes)
        self._frame_view = memoryview(self._frame)
        self._frame_view[: self._filled_bytes] = received


def _explain_invalid_size(size: int) -> str:
    """Return why a frame has this invalid size. Often, its four bytes are the beginning of another protocol."""
    first_bytes = SIZE.pack(size)
    for prefix, advice in OTHER_PROTOCOLS.items():
        if first_bytes.startswith(prefix):
            return advice
    return f"a frame announces {size} bytes"
