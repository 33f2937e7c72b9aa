"""Tracks which work comes from the final job of a set with a `unique` key.

Only such work may open the next set with that key while the final job still runs. So the final job has the id of its
set in a header, and each job or handler passes that header on to all that it sends.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from redbroker.app.calls.log_fields import get_current_record
from redbroker.app.calls.processes.sends import ChildCall
from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.jobs.records import AFTER_SET_HEADER, GENERATED_ID, find_header

FOLLOWED_SETS_MAX = 4
"""A chain can have several sets in each round. So many ids fit into `follows` of `Calls.open_set`."""


def find_followed_sets() -> str:
    """Return the joined ids of the last sets whose final job is the caller or has led to it, or an empty string."""
    call = CURRENT_CALL.get()
    if isinstance(call, ChildCall):
        record = call.context.record
    elif current := get_current_record():
        record = current[0]
    else:
        return ""
    header = find_header(record, AFTER_SET_HEADER)
    if not header:
        return ""
    set_ids = GENERATED_ID.findall(header.decode(errors="replace"))
    return "".join(set_ids[-FOLLOWED_SETS_MAX:])


def add_followed_sets(headers: Any) -> Any:
    """Return the headers for a record or job of the caller. The producer rejects wrong ones later."""
    set_ids = find_followed_sets()
    if not set_ids:
        return headers
    pairs = headers.items() if isinstance(headers, Mapping) else headers or ()
    if not isinstance(pairs, Iterable):
        return headers
    all_pairs = list(pairs)
    names = [pair[0] for pair in all_pairs if isinstance(pair, tuple | list) and pair]
    if AFTER_SET_HEADER not in names:
        all_pairs.append((AFTER_SET_HEADER, set_ids))
    return all_pairs
