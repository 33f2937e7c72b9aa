"""What the job's function returned or raised, as the sender of the job receives it.

=<JSON>       it returned this value; nothing for None
=~<JSON>      it returned this value, which needs tagged JSON
!<text>       it raised this error in its last attempt
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, get_args, get_origin

from pydantic import PydanticUserError

from redbroker.base.callables import resolve_signature
from redbroker.base.error_text import format_error
from redbroker.client.serializers import JSON, make_serializer
from redbroker.client.values.serdes import Serde
from redbroker.features.jobs.app.values.value_codec import ValueCodec

__all__ = [
    "JobError",
    "decode_result",
    "encode_error",
    "encode_lost_result",
    "encode_result",
    "find_result_type",
    "find_unstored_reason",
    "has_succeeded",
]

VALUE_PREFIX = b"="
TAGGED_PREFIX = b"=~"  # the scripts in Redis know a success by its "=", and no JSON begins with "~"
ERROR_PREFIX = b"!"
"""The first byte of a stored result says whether a value in JSON or an error message follows."""
BYTES_MAX = 1 << 20
SUCCEEDED_BUT = "The job has succeeded, but"
"""These words are a stored code: never change them, because each release knows a success by them."""
UNSTORED_PREFIX = ERROR_PREFIX + SUCCEEDED_BUT.encode()
"""The beginning of the stored error of a function that has returned a value which cannot be stored."""
UNTYPED = (type(None), Any, inspect.Signature.empty)


class JobError(Exception):
    """`SentJob.result` raises it if a job has failed for the last time, or gets no result for another reason.

    Its message is that of the job's exception, or says what has happened to the job.
    """


def find_result_type(function: Callable[..., Any] | None) -> Any:
    """Return the type that a function returns by its annotation, after `await`; Any if that is unknown."""
    if function is None:
        return Any
    annotation = resolve_signature(function).return_annotation
    if get_origin(annotation) in (Awaitable, Coroutine) and get_args(annotation):
        annotation = get_args(annotation)[-1]
    return Any if annotation in UNTYPED or isinstance(annotation, str) else annotation


@functools.lru_cache(maxsize=256)
def get_result_serializer(result_type: Any) -> Serde:
    """Return the serializer for results of a type. It always writes JSON, because the sender may not know the type."""
    return JSON if result_type in (Any, str, bytes) else make_serializer(result_type)


@functools.lru_cache(maxsize=256)
def get_result_codec(result_type: Any) -> ValueCodec:
    """Return the codec for results that need tagged JSON. Raises ValueError if no value of this type can be stored."""
    try:
        return ValueCodec(result_type)
    except PydanticUserError:
        raise ValueError(
            f"JSON cannot store the type {result_type}. Fix: annotate and return a dict, a list, a str or an id."
        ) from None


def encode_value(value: Any, result_type: Any) -> tuple[bytes, bytes]:
    """Return the prefix and the JSON of a result. Raises RefusedValue or ValueError if it cannot be stored."""
    try:
        plain = get_result_serializer(value.__class__ if result_type is Any else result_type).encode(value)
    except Exception:  # the codec says what is wrong
        plain = None
    if plain is None:
        return TAGGED_PREFIX, get_result_codec(result_type).encode_tagged(value, "result")
    return VALUE_PREFIX, plain


def encode_result(value: Any, result_type: Any) -> bytes:
    """Return a result in its stored form. If it is too large or cannot be encoded, return an error that says why."""
    if value is None:
        return VALUE_PREFIX
    try:
        prefix, encoded = encode_value(value, result_type)
    except Exception as error:
        return encode_error(f"{SUCCEEDED_BUT} its result cannot be stored: {error}")
    if len(encoded) > BYTES_MAX:
        return encode_error(
            f"{SUCCEEDED_BUT} its result has {len(encoded):,} bytes, and at most {BYTES_MAX:,} are stored."
            " Fix: store it elsewhere, such as in a file, and return its name."
        )
    return prefix + encoded


def encode_lost_result(function: Callable[..., Any]) -> bytes:
    """Return the stored result of a job whose inbox knows that it has succeeded, but not what it has returned."""
    if resolve_signature(function).return_annotation in (None, type(None)):
        return VALUE_PREFIX
    return encode_error(
        f"{SUCCEEDED_BUT} its result is lost: a run has committed its transaction, and Redis does not have what that"
        " run has returned. Fix: read the outcome from your database."
    )


def find_unstored_reason(stored: bytes) -> str | None:
    """Return the message if `encode_result` has returned an error instead of the value. Otherwise return None."""
    if not stored.startswith(UNSTORED_PREFIX):
        return None
    return stored.removeprefix(ERROR_PREFIX).decode(errors="replace")


def encode_error(error: BaseException | str) -> bytes:
    """Return an exception or a message in the stored form of a failed job's result."""
    message = error if isinstance(error, str) else format_error(error)
    return ERROR_PREFIX + message.encode(errors="replace")[:BYTES_MAX]


def has_succeeded(stored: bytes) -> bool:
    """Return whether a stored result says that the function has returned, also if its value could not be stored."""
    if not stored.startswith(ERROR_PREFIX):
        return True
    return stored.startswith(UNSTORED_PREFIX)


def decode_result(stored: bytes, result_type: Any) -> Any:
    """Return the value of a stored result. Raises JobError if it is an error, or has an unknown format."""
    if stored.startswith(ERROR_PREFIX):
        raise JobError(stored[1:].decode(errors="replace"))
    if stored.startswith(TAGGED_PREFIX):
        return get_result_codec(result_type).decode_tagged(stored.removeprefix(TAGGED_PREFIX))
    if not stored.startswith(VALUE_PREFIX):
        raise JobError(f"{SUCCEEDED_BUT} only a later version of RedBroker can read its result")
    if stored == VALUE_PREFIX:  # the function has returned None
        return None
    return get_result_serializer(result_type).decode(stored[1:])
