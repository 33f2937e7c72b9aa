"""Gives ids to what is sent in a transaction that marks events as handled. After a restore, they are the same again.

    id = hash of (the inbox's row, the arguments of the send, how many equal sends came before it)

Only equal sends are counted. So their order does not matter, and a run that takes another path never gives the id of
one event to a different one. Inboxes store what follows from these ids, so their form must not change.
"""

import hashlib
import itertools
import json
from collections.abc import Callable, Iterator, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING

from redbroker.app.handlers.batch_context import CURRENT_BLOCK
from redbroker.app.sending.forwarded_ids import HEADER
from redbroker.base.resent_header import RESENT_HEADER
from redbroker.base.types import AFTER_SET_HEADER
from redbroker.client.failure_headers import HEADER_PREFIX

if TYPE_CHECKING:
    from redbroker.features.outbox.events import Draft
    from redbroker.features.outbox.inbox_marks import InboxEvent

HEADERS_OF_RUN = (HEADER, RESENT_HEADER, AFTER_SET_HEADER, "traceparent", "tracestate", "baggage", "sentry-trace")
"""A handler may pass these on, and those with `HEADER_PREFIX`. They differ between runs, so they do not count."""
BOUND_EVENT: ContextVar[InboxEvent | None] = ContextVar("redbroker_bound_event", default=None)
"""While a send runs: the event that was current when the handler called it."""


class SendIds:
    """Makes the ids for the sends of one transaction. Any thread can use it.

    A send belongs to the record of its `with record:` block, else to that of the running loop over the batch, else to
    all events together. Any event would give a unique id. But the right one gives the same id in another batch.

    events        those that the transaction has marked as new
    make_row_id   returns the id of the inbox's row of an event, which a rename of its group does not change
    """

    def __init__(self, events: Sequence[InboxEvent], make_row_id: Callable[[InboxEvent], str]) -> None:
        self._events = {id(event): event for event in events}
        self._make_row_id = make_row_id
        self._common_seed: str | None = None
        self.looped_event: InboxEvent | None = None
        self._numbers: dict[bytes, Iterator[int]] = {}

    def make_next(self, draft: Draft) -> str:
        """Count a send, and return its id. Call this in the context of the code that sends."""
        digest = _hash_send(self._find_seed(), draft)
        number = next(self._numbers.setdefault(digest, itertools.count()))
        return hashlib.blake2b(digest + number.to_bytes(8), digest_size=16).hexdigest()

    def find_current_event(self) -> InboxEvent | None:
        """Return the record of a batch for which the caller sends, or None if it sends for all events."""
        block = CURRENT_BLOCK.get()
        if block is not None and id(block.record) in self._events:
            return block.record
        return self.looped_event

    def _find_seed(self) -> str:
        event = BOUND_EVENT.get() or self.find_current_event()
        if event is not None and id(event) in self._events:
            return self._make_row_id(event)
        if self._common_seed is None:
            row_ids = "".join(sorted(map(self._make_row_id, self._events.values())))
            self._common_seed = row_ids if len(self._events) == 1 else hashlib.blake2b(row_ids.encode()).hexdigest()
        return self._common_seed


def _hash_send(seed: str, draft: Draft) -> bytes:
    """Return a hash of all that makes two sends different."""
    headers = [
        (name, None if value is None else value.hex())
        for name, value in draft.headers
        if name not in HEADERS_OF_RUN and not name.startswith(HEADER_PREFIX)
    ]
    headers.sort(key=lambda header: header[0])  # they may come from a set
    sizes = [None if data is None else len(data) for data in (draft.key, draft.value)]
    times = (draft.start.due_ms, draft.start.delay_ms)
    digest = hashlib.blake2b(json.dumps([seed, draft.topic, sizes, headers, times, draft.unique]).encode())
    digest.update(draft.key or b"")
    digest.update(draft.value or b"")
    return digest.digest()
