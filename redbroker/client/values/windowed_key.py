"""The keys of windowed results.

In a topic they are text, `u42@1700000000000/1700000060000`: key, start and end. So every client can read them. Their
partition depends only on the key, as in Kafka Streams: all windows of a key are in one partition.
"""

from typing import Any, NamedTuple, Self

from redbroker.client.values.serdes import Serde

__all__ = [
    "TYPE_PREFIX",
    "WindowedKey",
    "WindowedSerde",
    "extract_inner_key",
    "make_windowed_serde",
    "remove_type_name",
]

TYPE_PREFIX = b"\xffis "
"""In stores and internal topics, a key that is not a string is encoded as `<TYPE_PREFIX><type name>:<data>`."""


class WindowedKey[K](NamedTuple):
    """The key of a windowed result: the key of the records, and the start and end of their window, in ms since 1970.

    The end of a tumbling or hopping window is exclusive. The end of a sliding window or a session is inclusive: it can
    be the time of a record. In a topic, the key is the string `u42@1700000000000/1700000060000`, as `str()` returns it.

    counts.to_stream().map(lambda window, count: {"user": window.key, "since_ms": window.start_ms, "count": count})
    """

    key: K
    start_ms: int
    end_ms: int

    def __str__(self) -> str:
        return f"{self.key}@{self.start_ms}/{self.end_ms}"


class WindowedSerde(Serde):
    """Encodes a `WindowedKey`. Sinks use only its key to choose the partition."""

    def adapt_for_other_apps(self) -> Self:
        """Return the serde for a topic that other applications read: without the name of the key's type."""
        return type(self)(lambda window: remove_type_name(self.encode(window)), self.decode)


def make_windowed_serde(key: Serde) -> WindowedSerde:
    """Return the serde of windowed keys (`key@start/end`), given the serde `key` of the keys within them."""

    def encode(value: Any) -> bytes | None:
        if value is None:
            return None
        if not isinstance(value, tuple):
            raise TypeError(f"a key is a WindowedKey(key, start_ms, end_ms), not {type(value).__name__}")
        return b"%b@%d/%d" % (key.encode(value[0]) or b"", value[1], value[2])  # key@start_ms/end_ms

    def decode(data: bytes | None) -> Any:
        if data is None:
            return None
        encoded, _, times = data.rpartition(b"@")
        start, _, end = times.partition(b"/")
        return WindowedKey(key.decode(encoded), int(start), int(end))

    return WindowedSerde(encode, decode)


def remove_type_name(key: bytes | None) -> bytes | None:
    """Remove the prefix `<TYPE_PREFIX><type name>:` from an encoded key, if it has one.

    The result is the key as an ordinary topic with keys of that type has it.
    """
    return key if key is None or not key.startswith(TYPE_PREFIX) else key.partition(b":")[2]


def extract_inner_key(encoded: bytes | None) -> bytes | None:
    """Return the key within an encoded `WindowedKey`, which is `key@start/end`."""
    return None if encoded is None else encoded[: encoded.rindex(b"@")]


def get_partitioning_bytes(key: bytes) -> bytes:
    """Return the part of an encoded key that decides its partition, for keys of stores and internal topics.

    Such a key can begin with the name of its type. That prefix is removed, so the key gets the same partition as in an
    ordinary topic. Of a `WindowedKey`, start and end are removed, too, so all windows of a key share a partition.
    """
    if key.startswith(TYPE_PREFIX + b"WindowedKey:"):
        key = extract_inner_key(remove_type_name(key)) or b""
    return remove_type_name(key) or b""
