"""A report as JSON, on its way from a worker to a command. An `AtMost` stays one, if both of them know it."""

import json
from typing import Any

import orjson

from redbroker.base.units import AtMost

LIMITS_OPTION = "limits"
"""The option of a request whose sender understands `LIMIT_KEY`."""
LIMIT_KEY = "rb-at-most"
"""The only key of an object that stands for an `AtMost`."""
JSON_TYPES: tuple[Any, ...] = (dict, list, str, int)


def dump_report(report: object, *, marks_limits: bool) -> bytes:
    """Return a report as JSON. Without `marks_limits`, each `AtMost` becomes a plain number."""
    if not marks_limits:
        return orjson.dumps(report)
    return orjson.dumps(report, default=_convert_subclass, option=orjson.OPT_PASSTHROUGH_SUBCLASS)


def parse_report(report_json: bytes) -> Any:
    """Return the report that `dump_report` has written."""
    if LIMIT_KEY.encode() not in report_json:  # the usual case, and orjson is faster
        return orjson.loads(report_json)
    return json.loads(report_json, object_hook=_restore_limit)


def _convert_subclass(value: object) -> object:
    """Return what to write for an instance of a subclass of a type of JSON, such as a `Counter`."""
    if isinstance(value, AtMost):
        return {LIMIT_KEY: int(value)}
    for json_type in JSON_TYPES:
        if isinstance(value, json_type):
            return json_type(value)
    raise TypeError(f"A report cannot contain {type(value).__name__}.")


def _restore_limit(fields: dict[str, Any]) -> object:
    is_limit = len(fields) == 1 and isinstance(fields.get(LIMIT_KEY), int)
    return AtMost(fields[LIMIT_KEY]) if is_limit else fields
