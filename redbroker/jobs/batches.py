"""Decodes stored jobs for lists and changes. A worker decodes only so much that its other clients hardly wait."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.types import ConsumerRecord
from redbroker.engine.loads import count_load
from redbroker.wire.record_set import count_headers, decode_records
from redbroker.wire.records import ITEM_BYTES, read_header, read_payload

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.log.log import Read, StoredBatch

HEADERS_MAX = 1_000
"""Of a job that a worker stores beside the log."""
ITEMS_MAX = 250_000
BYTES_MAX = 2 << 20
"""Twice as much as the largest batch of Kafka's clients, with their defaults."""


def jobs_in(
    engine: Engine, read: Read, batches: Iterable[StoredBatch]
) -> Iterator[tuple[StoredBatch, list[ConsumerRecord] | KafkaError]]:
    """The first batches with their jobs, until they have `BYTES_MAX` after decompression.

    What is decoded counts as loaded, because a small batch can have very many headers.
    """
    is_worker = engine.workers.node_id >= 0
    most = BYTES_MAX if is_worker else engine.settings.frame_bytes_max
    left = BYTES_MAX
    for stored in batches:
        shape = ConsumerRecord, (read.topic.name, read.partition), (stored.leader_epoch,)
        try:
            payload, append_ms = read_payload(stored.batch, header := read_header(stored.batch), most)
            if (items := header.count + count_headers(payload)) > ITEMS_MAX and is_worker:
                raise KafkaError(ErrorCode.MESSAGE_TOO_LARGE, f"The batch has {items:,} records and headers.")
            count_load(len(payload) * bool(header.codec) + ITEM_BYTES * items)
            jobs = decode_records(payload, header.count, stored.base_offset, header.first_timestamp, append_ms, shape)
        except KafkaError as error:
            count_load(BYTES_MAX)
            hint = " If it is too large for a worker, use --storage." if is_worker else ""
            yield stored, KafkaError(error.code, f"{error.message.rstrip('.')}.{hint}")
            return
        yield stored, [] if header.control else jobs
        if (left := left - len(payload)) <= 0:
            return
