"""The arguments and results of `Calls` as JSON, for the API CallQueues. Bytes are in base64."""

import functools
import inspect
from typing import Any, NamedTuple, get_type_hints

from pydantic import BaseModel, ConfigDict, TypeAdapter, create_model

from redbroker.features.jobs.storage.store import Calls

CALLS_MAX = 200
JSON_BYTES_MAX = 4 << 20
"""The most calls, and the most bytes of JSON, in one request."""
CONSUMING_CALLS = (
    "read",
    "find",
    "read_unique",
    "scheduled",
    "cancel",
    "cancel_unique",
    "read_set",
    "read_members",
    "cancel_set",
    "take_requests",
    "read_replies",
)
"""The calls that count for the quota to consume."""
BATCH_CALLS = ("add_many", "register_many")
"""The calls that store many jobs."""
CONFIG = ConfigDict(val_json_bytes="base64", ser_json_bytes="base64", extra="forbid")


class Format(NamedTuple):
    """How the arguments and the result of one call are encoded.

    `types` has all parameters in order. `arguments` lacks `topic` and `data`, which have fields of their own.
    """

    types: dict[str, Any]
    arguments: type[BaseModel]
    result: TypeAdapter[Any]


@functools.cache
def get_call_format(call: str) -> Format:
    """Return the format of the method of `Calls` with this name, built from its annotations."""
    method = getattr(Calls, call)
    types = get_type_hints(method, include_extras=True)
    result = TypeAdapter(types.pop("return"), config=CONFIG)
    fields: dict[str, Any] = {}
    for name, parameter in inspect.signature(method).parameters.items():
        if name not in ("self", "topic", "data"):
            default = ... if parameter.default is parameter.empty else parameter.default  # `...` means required
            fields[name] = (types[name], default)
    return Format(types, create_model(call, __config__=CONFIG, **fields), result)
