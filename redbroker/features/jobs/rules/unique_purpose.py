"""Says what a job with a unique key is for, to distinguish a real duplicate from a job that only has its key."""

import re
from typing import NamedTuple

from pydantic_core import from_json, to_json

from redbroker.features.jobs.rules.records import digest_value

TEMPLATE_FIELD = re.compile(r"\{(\w+)[}.\[:!]")
NAME_CHARACTERS_MAX = 200


class Purpose(NamedTuple):
    """The function of a job, and a digest of the arguments that its unique key names in braces, as in `x-{id}`."""

    function: str
    digest: str


def read_purpose(value: bytes | None, unique: str) -> Purpose | None:
    """Return the purpose of the job with this value and unique key, or None if it calls no function."""
    try:
        call = from_json(value or b"")
    except ValueError:
        return None
    match call:
        case {"function": str(function), "arguments": dict(arguments)}:
            names = sorted(set(TEMPLATE_FIELD.findall(unique)))
            named_arguments = [arguments.get(name) for name in names]
            return Purpose(function[:NAME_CHARACTERS_MAX], digest_value(to_json(named_arguments)))
    return None
