"""Encodes commands in RESP, the protocol of Redis.

Small arguments are joined to one bytes object. An argument of `LARGE_ARGUMENT_BYTES` or more, such as a record batch,
is never copied: it stays a segment of its own until the transport writes it.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from redbroker.engine.scripts import Script
from redbroker.engine.storage import Argument

LARGE_ARGUMENT_BYTES = 1024

CRLF = b"\r\n"
LENGTHS = [b"$%d\r\n" % length for length in range(LARGE_ARGUMENT_BYTES)]

Segment = bytes | memoryview | bytearray
Payload = bytes | list[Segment]
"""An encoded command: bytes, or segments if it has large arguments."""


def encode(arguments: Iterable[Argument], prefix: bytes = b"") -> Payload:
    """Encode a command. `prefix`: its array header and first arguments, if they are encoded already."""
    parts: list[Segment] = [prefix]
    large = False
    for argument in arguments:
        if argument.__class__ is not bytes:
            if isinstance(argument, int):
                argument = b"%d" % argument
            elif isinstance(argument, str):
                argument = argument.encode()
        length = len(argument)
        if length < LARGE_ARGUMENT_BYTES:
            parts += (LENGTHS[length], argument, CRLF)
        else:
            large = True
            parts += (b"$%d\r\n" % length, argument, CRLF)
    if not prefix:
        parts[0] = b"*%d\r\n" % (len(parts) // 3)
    return join_small(parts) if large else b"".join(parts)


def join_small(parts: Sequence[Segment]) -> list[Segment]:
    """The same bytes in fewer segments: neighbours that are small are joined."""
    segments: list[Segment] = []
    small: list[Segment] = []
    for part in parts:
        if len(part) < LARGE_ARGUMENT_BYTES:
            small.append(part)
        else:
            if small:
                segments.append(b"".join(small))
                small = []
            segments.append(part)
    if small:
        segments.append(b"".join(small))
    return segments


class ScriptPrefix:
    """The start of a script call, from EVALSHA to the last key. It is encoded once per script, keys and arity."""

    __slots__ = ("evalsha", "keys", "length", "script", "slot")

    def __init__(self, script: Script, keys: Sequence[bytes], arguments: int, slot: int) -> None:
        self.script = script
        self.keys = keys
        self.slot = slot
        self.length = 3 + len(keys) + arguments
        self.evalsha = self._encode(b"EVALSHA" if script.source else b"FCALL", script.sha)

    def _encode(self, command: bytes, body: bytes) -> bytes:
        first = (command, body, b"%d" % len(self.keys), *self.keys)
        return b"".join((b"*%d\r\n" % self.length, *(b"$%d\r\n%b\r\n" % (len(each), each) for each in first)))

    def with_source(self, payload: Payload) -> Payload:
        """Return the call as EVAL with the script's source. A payload that is EVAL already is returned unchanged."""
        head = payload if isinstance(payload, bytes) else bytes(payload[0])
        if not head.startswith(self.evalsha):
            return payload
        head = self._encode(b"EVAL", self.script.source) + head[len(self.evalsha) :]
        return head if isinstance(payload, bytes) else [head, *payload[1:]]
