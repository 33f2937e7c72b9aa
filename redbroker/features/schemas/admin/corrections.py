"""Checks the corrected value of a dead letter, and encodes it, for the commands and the console.

A value that a group cannot decode holds up its key, or a stream task. So such a value is not sent unasked.
"""

import base64
import codecs
import re
from typing import TYPE_CHECKING

from redbroker.base.errors import UsageError
from redbroker.features.schemas.admin.value_formats import JSON_START, ValueFormat, find_json_error, is_text
from redbroker.wire.schema_ids import ID_MAGIC

if TYPE_CHECKING:
    from redbroker.app.checking.known_readers import KnownReaders
    from redbroker.features.schemas.admin.schema_values import SchemaFrame, SchemaValues
    from redbroker.wire.records import Record

SHOWN_BYTES = re.compile(rb'\s*\{\s*"base64"\s*:\s*"(?![^"]*_)((?:[\w+/]{4})*+(?:[\w+/]{2}==|[\w+/]{3}=)?)"\s*\}\s*')
"""How `dlq show --format json` prints a value that is not UTF-8."""


class UnreadableValueError(UsageError):
    """The readers of a topic could not decode a corrected value. The caller adds how to send it unchecked."""


async def encode_correction(
    schemas: SchemaValues,
    original: Record,
    value_format: ValueFormat,
    content: bytes,
    *,
    is_file: bool,
    is_checked: bool = True,
) -> bytes:
    """Return the value to send for what a user has given. Raises `UnreadableValueError` if it lacks the format.

    If `content` is a text file, what editors and `jq -r` add is removed. Other files stay as they are.
    Among JSON or text, `SHOWN_BYTES` can be a real value. There it is decoded only if the original is shown that way.
    """
    text = remove_editor_marks(content) if is_file else content
    shown_bytes = SHOWN_BYTES.fullmatch(text)
    if shown_bytes and value_format.original_kind == "binary":
        value_format = ValueFormat("binary")
    if shown_bytes and not _is_utf8(bytes(original.value or b"")):
        content = base64.b64decode(shown_bytes[1])
        text = content
    value_format = value_format.choose_for(text)
    is_for_text = value_format.kind in ("json", "text")
    if not is_checked:
        return text if is_for_text and is_text(text) else content
    if value_format.kind == "json":
        _require_json(text)
        return text
    if value_format.kind == "text":
        _require_utf8(text)
        return text
    if shown_bytes:
        content = base64.b64decode(shown_bytes[1])
        text = content
    if value_format.frame:
        return await _encode_with_schema(schemas, original, value_format.frame, content, text)
    if value_format.may_have_schema and JSON_START.match(text):
        reason = schemas.problem or "The schema registry does not have it."
        if not schemas.is_on:
            reason = "To use it, set REDBROKER_SCHEMA_REGISTRY_URL."
        raise UnreadableValueError(f"The value is plain JSON, but the topic seems to need a schema. {reason}")
    return text if _is_saved_as_text(content, text, bytes(original.value or b"")) else content


def require_decodable(readers: KnownReaders, original: Record, value: bytes) -> None:
    """Raise `UnreadableValueError` if one of the readers cannot decode a dead letter with this encoded value."""
    key = None if original.key is None else bytes(original.key)
    if problem := readers.explain(key, value):
        raise UnreadableValueError(problem)


def _is_saved_as_text(content: bytes, text: bytes, original: bytes) -> bool:
    """Return whether `text`, and not the whole `content` of a file, is the correction of a binary value.

    Binary data can be UTF-8. Then `dlq show` prints them as a string, and `jq -r` adds a line end to that.
    """
    return _is_utf8(content) and (text.endswith(b"\n") or not original.endswith(b"\n"))


def _is_utf8(content: bytes) -> bool:
    try:
        content.decode()
    except UnicodeDecodeError:
        return False
    return True


def remove_editor_marks(content: bytes) -> bytes:
    """Return the content of a text file without the byte order mark, and without one line end at the end."""
    return re.sub(rb"\r?\n\Z", b"", content.removeprefix(codecs.BOM_UTF8))


def _require_utf8(text: bytes) -> None:
    try:
        text.decode()
    except UnicodeDecodeError as error:
        line = text.count(b"\n", 0, error.start) + 1
        raise UnreadableValueError(f"The value is not UTF-8, in line {line}. Save it with that encoding.") from None
    if b"\0" in text:
        raise UnreadableValueError("The value is not UTF-8: it has zero bytes, like UTF-16. Save it as UTF-8.")


def _require_json(text: bytes) -> None:
    _require_utf8(text)
    if error := find_json_error(text):
        raise UnreadableValueError(f"The value is not JSON: {error}.")


async def _encode_with_schema(
    schemas: SchemaValues, original: Record, frame: SchemaFrame, content: bytes, text: bytes
) -> bytes:
    """Return `content` if it is encoded already. Otherwise encode `text`, which is the same content as a text."""
    if frame.is_in_header:  # so no magic byte marks an encoded value
        is_encoded = not is_text(text) or (bool(find_json_error(text)) and not JSON_START.match(text))
    else:
        is_encoded = content.startswith(bytes([ID_MAGIC]))
    if is_encoded:
        # A line end belongs to the value only if that cannot be decoded without it.
        for value in (text, content):
            record = original._replace(value=value)
            await schemas.load([record])
            if schemas.decode(record, "value"):
                return value
        reason = schemas.problem or "Give it as JSON instead, in UTF-8."
        raise UnreadableValueError(f"The value cannot be decoded with a schema of the registry. {reason}")
    _require_json(text)
    try:
        return await schemas.encode(frame, text)
    except ValueError as error:
        raise UnreadableValueError(f"The value cannot be encoded with its schema: {str(error).rstrip('.')}.") from None
