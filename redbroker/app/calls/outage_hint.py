"""Points to `Retry(outage_on=…)` when work has failed for good because it could not connect."""

import re

from redbroker.app.retries import Retry, list_causes

CONNECT_FAILURE = re.compile(r"Connect(ion|or)?(Error|Timeout)$")
"""Matches the names of such classes in Python, httpx, requests and aiohttp. They have no common base."""


def format_outage_hint(error: BaseException, retry: Retry | None) -> str:
    """Return a remark for the end of a log line, or "" if the error is of another kind, or `retry` lists it."""
    if retry is not None and retry._lists_as_outage(error):
        return ""
    for cause in list_causes(error):
        kind = type(cause)
        if any(CONNECT_FAILURE.search(base.__name__) for base in kind.__mro__):
            name = f"{kind.__module__}.{kind.__qualname__}".removeprefix("builtins.")
            return f". To wait for such an outage instead, set retry=Retry(outage_on=({name},))."
    return ""
