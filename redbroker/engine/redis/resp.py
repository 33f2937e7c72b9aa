"""Encodes commands in RESP, the protocol of Redis.

Small arguments are joined to one bytes object. An argument of `LARGE_ARGUMENT_BYTES` or more, such as a record batch,
is never copied: it stays a segment of its own until the transport writes it.
"""

from collections.abc import Iterable, Sequence

from redbroker.engine.scripts import Script
from redbroker.engine.storage import Argument

LARGE_ARGUMENT_BYTES = 1024
IMMUTABLE_TYPES = frozenset({bytes, int, str})

CRLF = b"\r\n"
LENGTH_HEADERS = [b"$%d\r\n" % length for length in range(LARGE_ARGUMENT_BYTES)]

Segment = bytes | memoryview | bytearray
Payload = bytes | list[Segment]
"""An encoded command: bytes, or segments if it has large arguments."""


def encode(arguments: Iterable[Argument], prefix: bytes = b"") -> Payload:
    """Encode a command in RESP. Return bytes, or a list of segments if it has large arguments, which are not copied.

    `prefix` is the beginning of the command if that is encoded already: the array header and the first arguments.
    `arguments` are then only the remaining ones.
    """
    parts: list[Segment] = [prefix]
    has_large_argument = False
    for argument in arguments:  # it runs for every argument of every command, so it calls no helpers
        if argument.__class__ is not bytes:
            if isinstance(argument, int):
                argument = b"%d" % argument
            elif isinstance(argument, str):
                argument = argument.encode()
        length = len(argument)
        if length < LARGE_ARGUMENT_BYTES:
            parts += (LENGTH_HEADERS[length], argument, CRLF)
        else:
            has_large_argument = True
            parts += (b"$%d\r\n" % length, argument, CRLF)
    if not prefix:
        parts[0] = b"*%d\r\n" % (len(parts) // 3)  # each argument has three parts
    return join_small(parts) if has_large_argument else b"".join(parts)


def join_small(parts: Sequence[Segment]) -> list[Segment]:
    """Return the same bytes in fewer segments: small neighbours are joined, and large parts are not copied."""
    segments: list[Segment] = []
    small_parts: list[Segment] = []
    for part in parts:
        if len(part) < LARGE_ARGUMENT_BYTES:
            small_parts.append(part)
        else:
            if small_parts:
                segments.append(b"".join(small_parts))
                small_parts = []
            segments.append(part)
    if small_parts:
        segments.append(b"".join(small_parts))
    return segments


class ScriptPrefix:
    """The encoded beginning of a script call, from EVALSHA to the last key.

    It is the same for all calls with the same script, keys and number of arguments, so it is encoded only once.
    """

    __slots__ = ("_head", "_head_arguments", "evalsha", "keys", "length", "script", "slot")

    def __init__(self, script: Script, keys: Sequence[bytes], argument_count: int, slot: int) -> None:
        self.script = script
        self.keys = keys
        self.slot = slot
        self.length = 3 + len(keys) + argument_count  # 3: the command, the hash, and the number of keys
        # A script without a source is a Redis function, and `sha` is its name.
        self.evalsha = self._encode(b"EVALSHA" if script.source else b"FCALL", script.sha)
        self._head = b""  # `evalsha` and the encoded `_head_arguments`
        self._head_arguments: Sequence[Argument] | None = None

    def encode_similar(self, arguments: Sequence[Argument]) -> Payload:
        """Encode a whole call that probably differs from the one before only in its last argument, such as a batch.

        The other arguments are kept with their encoding, if they are small and immutable.
        """
        head_arguments = arguments[:-1]
        if head_arguments != self._head_arguments:
            is_immutable = IMMUTABLE_TYPES.issuperset(map(type, head_arguments))
            head = encode(head_arguments, self.evalsha) if is_immutable else None
            if not isinstance(head, bytes):
                return encode(arguments, self.evalsha)
            self._head = head
            self._head_arguments = head_arguments
        return encode(arguments[-1:], self._head)

    def _encode(self, command: bytes, sha_or_source: bytes) -> bytes:
        """Encode the array header of the whole call, and its words up to the last key."""
        words = (command, sha_or_source, b"%d" % len(self.keys), *self.keys)
        encoded_words = [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]
        return b"*%d\r\n" % self.length + b"".join(encoded_words)

    def with_source(self, payload: Payload) -> Payload:
        """Return the call as EVAL with the script's source. A payload that is EVAL already is returned unchanged."""
        head = payload if isinstance(payload, bytes) else bytes(payload[0])
        if not head.startswith(self.evalsha):
            return payload
        head = self._encode(b"EVAL", self.script.source) + head[len(self.evalsha) :]
        return head if isinstance(payload, bytes) else [head, *payload[1:]]
