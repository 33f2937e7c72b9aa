"""Finds the key of a job for `max_running_per_key`: the one that its sender gives, or that its function declares."""

import re
from inspect import Parameter
from string import Formatter
from typing import TYPE_CHECKING

from redbroker.base.error_text import format_error

if TYPE_CHECKING:
    from redbroker.features.jobs.app.signature import Signature


class KeyTemplate:
    """The `key=` of a function, such as `document-{document_id}`. Raises TypeError or ValueError if it is wrong."""

    def __init__(self, template: str, signature: Signature) -> None:
        self._template = template
        self._signature = signature
        parameters = signature.sent_parameters
        self._defaults = {
            name: parameter.default
            for name, parameter in parameters.items()
            if parameter.default is not Parameter.empty
        }
        message = (
            f"key = {template!r} is wrong: it is a string with parameters of the function in braces, as in"
            f' key="document-{{document_id}}". Fix: choose from {list(parameters)}.'
        )
        if not isinstance(template, str):
            raise TypeError(message)
        try:
            fields = [field for _, field, _, _ in Formatter().parse(template) if field is not None]
        except ValueError:
            raise ValueError(message) from None
        used_names = {re.split(r"[.\[]", field)[0] for field in fields}
        if not used_names <= parameters.keys():
            raise ValueError(message)
        if template in parameters:
            raise ValueError(f'key = {template!r} would give all jobs the same key. Fix: key="{{{template}}}".')

    def fill(self, value: bytes) -> bytes:
        """Return the key of the job with this value. Raises ValueError if its arguments do not fit the template."""
        try:
            arguments = self._defaults | self._signature.decode(value)
            return self._template.format_map(arguments).encode()
        except Exception as error:  # validators and properties of the arguments can raise anything
            raise ValueError(
                f"key = {self._template!r} does not fit the arguments of this job: {format_error(error)}. Fix: correct"
                " it, or send the job with options(key=…)."
            ) from None


def build_missing_key_error(queue: str, function: str) -> ValueError:
    """Return the error for a job without a key. `function` is empty if the queue has one worker."""
    if not function:
        return ValueError(f'Queue {queue!r} has max_running_per_key, so each job needs a key. Fix: pass key="…".')
    return ValueError(
        f"max_running_per_key applies to {function}, so each of its jobs needs a key. Fix: declare it from the"
        ' arguments, as in @queue.function(key="document-{document_id}"), or send with options(key="…").'
    )
