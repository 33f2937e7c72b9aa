"""What the job's function returned or raised, as the sender of the job receives it.

=<JSON>       it returned this value; nothing for None
!<text>       it raised this error in its last attempt
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, get_args, get_origin

from redbroker.base.callables import signature_of
from redbroker.base.error_text import cause_of
from redbroker.client.serializers import JSON, serializer_for
from redbroker.streams.values.serdes import Serde

__all__ = ["JobError", "decode_result", "encode_error", "encode_result", "has_succeeded", "result_type"]

BYTES_MAX = 1 << 20
SUCCEEDED = "The job has succeeded, but"
UNTYPED = (type(None), Any, inspect.Signature.empty)


class JobError(Exception):
    """A job failed for the last time, or gets no result for another reason.

    The text is that of the job's exception, or says what happened to the job.
    """


def result_type(function: Callable[..., Any] | None) -> Any:
    """The type that a function returns by its annotation; Any without one."""
    if function is None:
        return Any
    found = signature_of(function).return_annotation
    if get_origin(found) in (Awaitable, Coroutine) and get_args(found):
        found = get_args(found)[-1]
    return Any if found in UNTYPED or isinstance(found, str) else found


@functools.lru_cache(maxsize=256)
def serializer(kind: Any) -> Serde:
    """The serializer of a result. It is always JSON, because the sender may not know the type."""
    return JSON if kind in (Any, str, bytes) else serializer_for(kind)


def encode_result(value: Any, kind: Any) -> bytes:
    """The stored result. If it cannot be stored, the sender receives an error that says why."""
    if value is None:
        return b"="
    try:
        encoded = serializer(value.__class__ if kind is Any else kind).encode(value)
    except Exception as error:
        return encode_error(f"{SUCCEEDED} its result cannot be stored: {error}")
    assert encoded is not None
    if len(encoded) > BYTES_MAX:
        return encode_error(f"{SUCCEEDED} its result has {len(encoded):,} bytes, and at most {BYTES_MAX:,} are stored.")
    return b"=" + encoded


def encode_error(error: BaseException | str) -> bytes:
    """The stored error."""
    text = error if isinstance(error, str) else cause_of(error)
    return b"!" + text.encode(errors="replace")[:BYTES_MAX]


def has_succeeded(stored: bytes) -> bool:
    """Whether the function has returned, also if its result could not be stored."""
    return not stored.startswith(b"!") or stored.startswith(SUCCEEDED.encode(), 1)


def decode_result(stored: bytes, kind: Any) -> Any:
    """Return the result, or raise JobError."""
    if stored.startswith(b"!"):
        raise JobError(stored[1:].decode(errors="replace"))
    if not stored.startswith(b"="):
        raise JobError(f"{SUCCEEDED} only a later version of RedBroker can read its result")
    return serializer(kind).decode(stored[1:]) if len(stored) > 1 else None
