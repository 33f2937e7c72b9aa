"""The option `answers=`: exceptions that are replies to a request, and how they reach the caller.

    !{"classes":["UnknownProduct","LookupError"],"message":"pear","args":["pear"],"attributes":{}}

It has the form of an error, so to other readers the job has failed. The caller only compares the names with the classes
that it has declared itself. It imports nothing, and runs no constructor.
"""

import orjson
from pydantic_core import to_json

from redbroker.features.jobs.app.job_results import BYTES_MAX, ERROR_PREFIX
from redbroker.features.jobs.app.options import Answers
from redbroker.features.jobs.app.request_errors import RequestFailed

ANSWER_PREFIX = ERROR_PREFIX + b'{"classes":'


def encode_answer(error: Exception, answers: Answers) -> bytes | None:
    """Return an error as a stored result, or None if it is no answer. If it cannot be stored, add a note to it."""
    if not isinstance(error, answers):
        return None
    try:
        fields = {
            "classes": [base.__name__ for base in type(error).__mro__ if issubclass(base, answers)],
            "message": str(error),
            "args": error.args,
            "attributes": {name: value for name, value in vars(error).items() if not name.startswith("__")},
        }
        encoded = to_json(fields, inf_nan_mode="null")
    except Exception as reason:
        problem = str(reason)
    else:
        if len(encoded) <= BYTES_MAX:
            return ERROR_PREFIX + encoded
        problem = f"It has {len(encoded):,} bytes, and at most {BYTES_MAX:,} are stored"
    note = f"This answer cannot be sent. {problem}. Fix: give it only small arguments and attributes that fit JSON."
    vars(error).setdefault("__notes__", []).append(note)  # `add_note` fails for a frozen dataclass
    return None


def decode_answer(stored: bytes, answers: Answers) -> Exception:
    """Return the exception in a result that begins with `ANSWER_PREFIX`; `RequestFailed` if it is not in `answers`."""
    fields = orjson.loads(stored.removeprefix(ERROR_PREFIX))
    classes_by_name = {answer.__name__: answer for answer in answers}
    for name in fields["classes"]:  # the most specific one comes first
        if error_class := classes_by_name.get(name):
            error = error_class.__new__(error_class)  # its constructor may have other parameters than its `args`
            BaseException.__setattr__(error, "args", tuple(fields["args"]))
            vars(error).update(fields["attributes"])
            return error
    name = fields["classes"][0]
    return RequestFailed(
        f"{name}: {fields['message']}. This is an answer that the caller has not declared. Fix: add {name} to answers=."
    )
