"""Finds out how a serde encodes, so that another version of an app can check that it reads the same form."""

from typing import Any

from redbroker.client.values.serdes import Serde
from redbroker.client.values.windowed_key import WindowedSerde


def detect_encoding(serde: Serde) -> str:
    """Return how a serde stores values: "text", "bytes" or "json", or "windows of" one of these.

    It finds out by decoding the sample `"x"`, including its quotes. A serde for text or bytes keeps the quotes, and one
    for JSON removes them or fails.
    """
    if isinstance(serde, WindowedSerde):

        def decode_key(key: bytes | None) -> Any:
            return serde.decode((key or b"") + b"@0/1").key  # append any window, as in `key@start/end`

        return f"windows of {detect_encoding(Serde(serde.encode, decode_key))}"
    try:
        decoded = serde.decode(b'"x"')
    except Exception:  # the serde expects JSON of another type than a string
        return "json"
    if isinstance(decoded, bytes) and decoded == b'"x"':
        return "bytes"
    if isinstance(decoded, str) and decoded == '"x"':
        return "text"
    return "json"
