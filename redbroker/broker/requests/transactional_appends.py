"""Produce requests of transactional producers: the transaction of each batch, and its errors."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.engine.groups.errors import STORAGE_ERRORS
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.transactions.writes import OUTDATED
from redbroker.machines.transaction import ProducerEpoch
from redbroker.security.permissions import Permission

ADDS_SINCE = 12
ABORTABLE_SINCE = 11
WAITS = frozenset({ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.COORDINATOR_NOT_AVAILABLE, *STORAGE_ERRORS})
"""The client must wait and send the batch again."""


async def enter_transaction(appends: Sequence[Append], name: str, ctx: RequestContext) -> list[Append]:
    """Return the appends with the transaction of each transactional batch. An error applies to the whole request."""
    producers: dict[ProducerEpoch, list[Append]] = {}
    for append in appends:
        if append.header.transactional:
            producer = ProducerEpoch(append.header.producer_id, append.header.producer_epoch)
            producers.setdefault(producer, []).append(append)
    if not producers:
        return list(appends)
    ctx.require(Permission.WRITE_TRANSACTIONAL_ID, name)
    words = {}
    for producer, batches in producers.items():
        partitions = [(each.topic, each.partition) for each in batches]
        try:
            words[producer] = await ctx.engine.transactional_writes.enter(
                name, producer, partitions, add=ctx.version >= ADDS_SINCE
            )
        except KafkaError as error:
            raise produce_error(error, ctx.version) from error
    return [
        append._replace(transaction=words[ProducerEpoch(append.header.producer_id, append.header.producer_epoch)])
        if append.header.transactional
        else append
        for append in appends
    ]


async def append_again(
    appends: Sequence[Append], results: list[Appended | KafkaError], name: str, timeout_ms: int, ctx: RequestContext
) -> list[Appended | KafkaError]:
    """Return the results, after a second attempt where a partition has rejected the transaction as outdated."""

    async def result_of(append: Append, result: Appended | KafkaError) -> Appended | KafkaError:
        if not isinstance(result, KafkaError) or not append.transaction or result.code not in OUTDATED:
            return result
        writes = ctx.engine.transactional_writes
        again = await writes.again(name, append, result, timeout_ms, add=ctx.version >= ADDS_SINCE)
        return produce_error(again, ctx.version) if isinstance(again, KafkaError) else again

    if not any(isinstance(result, KafkaError) for result in results):
        return results
    return await asyncio.gather(*map(result_of, appends, results))  # together: later requests may follow at once


def produce_error(error: KafkaError, version: int) -> KafkaError:
    """Return the error as producers expect it. Old ones retry only after errors that every producer knows."""
    if error.code is ErrorCode.PRODUCER_FENCED:
        return KafkaError(ErrorCode.INVALID_PRODUCER_EPOCH, error.message)
    if error.code is ErrorCode.INVALID_TXN_STATE and version == ABORTABLE_SINCE:
        return KafkaError(ErrorCode.TRANSACTION_ABORTABLE, error.message)
    if error.code in WAITS and not (version >= ADDS_SINCE and error.code is ErrorCode.CONCURRENT_TRANSACTIONS):
        return KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS, error.message)
    return error
