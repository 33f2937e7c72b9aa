"""The form in which a user corrects the value of a dead letter."""

import base64
import hashlib
import re
from typing import TYPE_CHECKING, NamedTuple

from redbroker.app.checking.known_readers import load_receivers
from redbroker.base.errors import UsageError
from redbroker.console.context import SCHEMAS_S, get_console
from redbroker.console.pages.produce import UNCHECKED_ADVICE, parse_bytes
from redbroker.console.previewing import PreviewCluster
from redbroker.console.values import TEXT_CHARS, display_bytes, indent_json
from redbroker.features.schemas.admin.corrections import UnreadableValueError, encode_correction, require_decodable
from redbroker.features.schemas.admin.value_formats import ValueFormat, find_value_format, is_text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from starlette.requests import Request

    from redbroker.admin.dead_letters.letters import DeadLetter

EDITABLE_BYTES = 256 * 1024
CORRECTION_FIELDS = ("value", "unedited", "value_as", "breaks", "unchecked")
HINTS = {
    "json": "The value must be JSON.",
    "text": "The value must be text.",
    "binary": "The value is sent byte for byte.",
    "schema": "Write the value as JSON. It is checked and encoded with its schema.",
}


class CorrectionForm(NamedTuple):
    """What the form shows."""

    text: str
    hint: str
    unedited: str
    """The digest of the value as the form has shown it first."""
    is_base64: bool = False
    has_crlf: bool = False
    is_unchecked: bool = False


async def build_correction_form(
    request: Request, dead_letter: DeadLetter, rejected: Mapping[str, str] | None
) -> CorrectionForm | None:
    """Return the form with a dead letter's value, or with the fields that were just `rejected`.

    Return None if the value is null or too long to edit.
    """
    value = dead_letter.record.value
    if value is None or len(value) > EDITABLE_BYTES:
        return None
    value_format = await _find_format(request, dead_letter)
    hint = HINTS[value_format.kind]
    if value_format.original_kind:
        hint += f" Or it can be {value_format.original_kind}, like the original."
    if rejected is not None and "value" in rejected:
        return CorrectionForm(
            rejected["value"].replace("\r\n", "\n"),
            hint,
            unedited=rejected.get("unedited", ""),
            is_base64=rejected.get("value_as") == "base64",
            has_crlf=rejected.get("breaks") == "crlf",
            is_unchecked="unchecked" in rejected,
        )
    if decoded := get_console(request).schemas.decode(dead_letter.record, "value"):
        value = decoded.json
    elif value_format.kind == "binary" or not is_text(value):
        text = base64.b64encode(value).decode()
        return CorrectionForm(text, hint, _digest(text, is_base64=True), is_base64=True)
    text = value.decode()
    if value_format.kind != "text" and display_bytes(value).kind == "json":
        indented_text = indent_json(text)
        if len(indented_text) <= TEXT_CHARS:  # longer output is cut, and must not be edited and sent
            text = indented_text
    return CorrectionForm(text, hint, _digest(text, is_base64=False), has_crlf="\r\n" in text)


def is_edited(form: Mapping[str, str]) -> bool:
    """Return whether a form has another value than it was shown with.

    If not, the original bytes must be sent, because the form shows them indented, decoded, or with other line ends.
    """
    if "value" not in form:
        return False
    return form.get("unedited") != _digest(form["value"], is_base64=form.get("value_as") == "base64")


def _digest(text: str, *, is_base64: bool) -> str:
    """Return a digest of the content of the form that does not change if a browser changes its line ends."""
    lines = re.split(r"\r\n?|\n", text)
    return hashlib.sha256(repr((lines, is_base64)).encode()).hexdigest()


async def parse_correction(request: Request, dead_letter: DeadLetter, form: Mapping[str, str]) -> bytes:
    """Return the corrected value in a form, encoded for the dead letter. Raise `UsageError` if it is unreadable.

    Browsers send each line break of a text field as CR LF. That becomes LF, unless the original value had CR LF.
    """
    input_format = form.get("value_as", "text")
    if form.get("breaks") == "crlf" and input_format != "base64":
        content = form["value"].encode()
    else:
        content = parse_bytes(form["value"], input_format, "value")
    is_checked = "unchecked" not in form
    try:
        value = await encode_correction(
            get_console(request).schemas,
            dead_letter.record,
            await _find_format(request, dead_letter),
            content,
            is_file=False,
            is_checked=is_checked,
        )
        if is_checked:
            only_failed_group = bool(form.get("only_failed_group"))
            readers = await load_receivers(PreviewCluster(request), dead_letter, only_failed_group=only_failed_group)
            require_decodable(readers, dead_letter.record, value)
    except UnreadableValueError as error:
        raise UsageError(f"{error} {UNCHECKED_ADVICE}") from None
    return value


async def _find_format(request: Request, dead_letter: DeadLetter) -> ValueFormat:
    cluster = PreviewCluster(request)
    is_shown = request.method == "GET"  # a page must not hang, but a correction needs its schema
    within_s = SCHEMAS_S if is_shown else None
    return await find_value_format(cluster, get_console(request).schemas, dead_letter, cluster.may_read, within_s)
