"""Decides what a check says about a stored record. Its output goes to the log of a pipeline, which many people read."""

import json
import os
import re
import traceback
from collections.abc import Iterable
from typing import TYPE_CHECKING, Any

from pydantic import ValidationError

from redbroker.base.error_text import PACKAGE
from redbroker.base.errors import KafkaError
from redbroker.base.logs import to_string_or_base64
from redbroker.base.types import format_record_position

if TYPE_CHECKING:
    from redbroker.app.declarations.listing import Declaration
    from redbroker.client.types import ConsumerRecord

NOT_SHOWN = ...
"""The example of a finding whose record is not shown. None would be the null of JSON."""
EXAMPLE_BYTES_MAX = 2_000
QUOTING_CONTEXT = {"error", "tag", "encoding_error"}
"""The parts of pydantic's own messages that are made from the input."""
MSGSPEC_PROBLEM = re.compile(r"Object missing required field `\w+`|Expected `[\w |]+`, got `\w+`")
MSGSPEC_PATH = re.compile(r" - at `\$[\w.\[\]]*`$")


class Disclosure:
    """Describes records and their errors. Unless `shows_values` is set, it uses only words that come from code."""

    def __init__(self, declarations: Iterable[Declaration], *, shows_values: bool) -> None:
        self._shows_values = shows_values
        self._declared_names = {"arguments"}  # of a job
        for node in [node for declaration in declarations if declaration.shape for node in declaration.shape.nodes]:
            self._declared_names.update([node.name, *map(str, node.values)])
            self._declared_names.update(name for field in node.fields for name in (field.name, *field.keys))

    def read_example(self, record: ConsumerRecord) -> Any:
        """Return `NOT_SHOWN`, or the value of a record as JSON, or else its beginning as a string."""
        if not self._shows_values:
            return NOT_SHOWN
        beginning = bytes(record.value or b"")[:EXAMPLE_BYTES_MAX]
        try:
            return json.loads(beginning, parse_constant=str)
        except ValueError, RecursionError:
            return to_string_or_base64(beginning)

    def describe_failure(self, record: ConsumerRecord, error: Exception) -> str:
        """Return why a record fails, without its position, so that records with the same cause get the same text."""
        position = format_record_position(record.topic, record.partition, record.offset)
        message = error.message if isinstance(error, KafkaError) else str(error)
        if not self._shows_values:
            message = self._remove_values(message, error)
        message = message.replace(position, "the record") or type(error).__name__
        return message.removesuffix(" The value of the record cannot be decoded.").rstrip(".")

    def _remove_values(self, message: str, error: BaseException) -> str:
        """Return the message of an error without what its first cause may have put into it."""
        while error.__cause__ is not None and _is_our_message(error):
            error = error.__cause__
        if isinstance(error, ValidationError):
            return self._remove_input(message, error)
        if _is_our_message(error):
            return message
        if type(error).__module__ == "msgspec" and error.__cause__ is None:
            problem = MSGSPEC_PROBLEM.match(str(error))
            path = MSGSPEC_PATH.search(str(error))
            return (problem[0] if problem else "a value is rejected") + (path[0] if path else "")
        return f"decoding it raises {type(error).__name__}"

    def _remove_input(self, message: str, error: ValidationError) -> str:
        """Return a message without the keys of dicts in pydantic's paths, and without texts that may quote a value."""
        for problem in error.errors(include_input=False):
            is_from_pydantic = "url" in problem  # and not from a validator
            if not is_from_pydantic or QUOTING_CONTEXT & problem.get("ctx", {}).keys():
                message = message.replace(problem["msg"].rstrip("."), f"is rejected ({problem['type']})")
            path = problem["loc"][:-1] if problem["type"] == "missing" else problem["loc"]  # what is missing is no data
            for part in path:
                if isinstance(part, str) and part and part in message and part not in self._declared_names:
                    message = re.sub(rf"(?<![^ .]){re.escape(part)}(?=[.:])", "*", message)
        return message


def _is_our_message(error: BaseException) -> bool:
    """Return whether RedBroker has worded an error, and not a library or a function of the user that it has called."""
    if isinstance(error, ValidationError) or error.__traceback__ is None:
        return False
    [origin] = traceback.extract_tb(error.__traceback__, limit=-1)
    return origin.filename.startswith(f"{PACKAGE}{os.sep}") and (origin.line or "").startswith("raise ")
