"""Hides the records of aborted transactions (KIP-98).

A read returns all batches, and a list of the aborted transactions among them. Their batches stay in the buffer without
their records, because positions must move past them. So do the markers at the ends of transactions.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import KafkaError
from redbroker.wire.records import read_header, without_records

if TYPE_CHECKING:
    from redbroker.engine.log.log import StoredBatch
    from redbroker.engine.log.reading import AbortedTransaction


def hide_aborted(batches: Sequence[StoredBatch], aborted: Sequence[AbortedTransaction]) -> list[StoredBatch]:
    """Return the batches of one read, with the records removed from those of aborted transactions.

    The emptied batches stay in the list, because the consumer's position must move past them. `aborted` is sorted by
    first offset. An aborted transaction contains the batches of its producer from that offset up to the producer's next
    control batch, which is the abort marker.
    """
    visible = []
    not_begun = list(reversed(aborted))  # reversed, so that `pop` returns the earliest transaction
    aborting_producers = set[int]()
    for stored in batches:
        try:
            header = read_header(stored.batch)
        except KafkaError:  # a damaged batch: keep it, so that the error is reported when a poll decodes it
            visible.append(stored)
            continue
        while not_begun and not_begun[-1].first_offset < stored.next_offset:
            aborting_producers.add(not_begun.pop().producer_id)
        if header.transactional and header.producer_id in aborting_producers:
            if header.control:
                aborting_producers.discard(header.producer_id)
            else:
                stored = stored._replace(batch=without_records(stored.batch))
        visible.append(stored)
    return visible
