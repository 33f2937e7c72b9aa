"""Passes on the header `rb-after-set`, which says that work comes from the final job of a set with a `unique` key.

The next set with that key waits until the final job has ended. But the final job may be waiting for such work, whose
set therefore starts at once. The final job has the id of its set in a header, and each job or handler passes that
header on to all that it sends. A service without queues must do so, too, because it can be a link of such a chain.
"""

import re
from collections.abc import Iterable, Mapping
from typing import Any

from redbroker.app.calls.log_fields import describe_record, get_current_fields
from redbroker.app.sending.handler_call import CURRENT_CALL
from redbroker.base.types import AFTER_SET_HEADER, ConsumerRecord
from redbroker.engine.shares.delayed import ID_CHARACTERS

SET_ID = re.compile(f"[0-9a-f]{{{ID_CHARACTERS}}}")
SET_IDS_MAX = 4
"""A chain can have several sets in each round. So many ids fit into `follows` of `Calls.open_set`."""
ANY_SET = "*"
"""In place of the ids, after a batch with records of several chains. Their ids could be too many for a header."""


def find_after_set_ids() -> str:
    """Return the value of the header `rb-after-set` that the running handler or job passes on, or an empty string.

    It has the joined ids of the last job sets whose final job is the caller, or has led to it.
    """
    call = CURRENT_CALL.get()
    if call is not None and call.is_in_child:  # a child process reads the record from its call
        return read_after_set_ids([call.context.record])
    fields = get_current_fields()  # the log fields know the record that is being handled
    if fields is None or fields.describe is not describe_record:
        return ""
    record = fields.arguments[0]
    if fields.after_set_ids or not record.headers:  # only a batch has `after_set_ids`, from all its records
        return fields.after_set_ids
    return read_after_set_ids([record])


def read_after_set_ids(records: Iterable[ConsumerRecord]) -> str:
    """Return the joined ids of the last job sets in the header `rb-after-set` of the records, or an empty string.

    If the headers differ, return `ANY_SET`, which stands for all sets: their ids could be too many for a header.
    """
    headers = {value for record in records for name, value in record.headers if name == AFTER_SET_HEADER and value}
    if not headers:
        return ""
    header = next(iter(headers)).decode(errors="replace")
    if len(headers) > 1 or ANY_SET in header:
        return ANY_SET
    set_ids = SET_ID.findall(header)
    return "".join(set_ids[-SET_IDS_MAX:])


def add_after_set_header(headers: Any) -> Any:
    """Add the header `rb-after-set`, if the final job of a job set has caused this send, and return all headers.

    A set that this work opens then does not wait for that final job, which may be waiting for it. Malformed headers
    pass, because the producer rejects them later.
    """
    set_ids = find_after_set_ids()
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
