"""Produce requests of transactional producers: the transaction of each batch, and its errors."""

import asyncio
from collections.abc import Sequence

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.request_context import RequestContext
from redbroker.engine.groups.errors import STORAGE_ERRORS
from redbroker.engine.log.log import Append, Appended
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from redbroker.engine.transactions.writes import OUTDATED
from redbroker.security.permissions import Permission

ADDS_SINCE = 12
ABORTABLE_SINCE = 11
TEMPORARY_ERRORS = frozenset({ErrorCode.CONCURRENT_TRANSACTIONS, ErrorCode.COORDINATOR_NOT_AVAILABLE, *STORAGE_ERRORS})
"""The client must wait and send the batch again."""


async def enter_transaction(appends: Sequence[Append], transactional_id: str, ctx: RequestContext) -> list[Append]:
    """Return the appends, with `transaction` set in each one whose batch is transactional.

    The partitions of these appends must be in the producer's open transaction. From Produce v12 on, this function adds
    them to it. A KafkaError that it raises applies to the whole request.
    """
    appends_by_producer: dict[ProducerEpoch, list[Append]] = {}
    for append in appends:
        if append.header.transactional:
            producer = ProducerEpoch(append.header.producer_id, append.header.producer_epoch)
            appends_by_producer.setdefault(producer, []).append(append)
    if not appends_by_producer:
        return list(appends)
    ctx.require(Permission.WRITE_TRANSACTIONAL_ID, transactional_id)
    transactions = {}
    for producer, producer_appends in appends_by_producer.items():
        partitions = [(append.topic, append.partition) for append in producer_appends]
        try:
            transactions[producer] = await ctx.engine.transactional_writes.enter(
                transactional_id, producer, partitions, add=ctx.version >= ADDS_SINCE
            )
        except KafkaError as error:
            raise translate_produce_error(error, ctx.version) from error
    entered_appends = []
    for append in appends:
        if append.header.transactional:
            producer = ProducerEpoch(append.header.producer_id, append.header.producer_epoch)
            append = append._replace(transaction=transactions[producer])
        entered_appends.append(append)
    return entered_appends


async def retry_outdated_appends(
    appends: Sequence[Append],
    results: list[Appended | KafkaError],
    transactional_id: str,
    timeout_ms: int,
    ctx: RequestContext,
) -> list[Appended | KafkaError]:
    """Append again each batch that its partition has rejected for an outdated transaction, and return all results.

    Each append carries the number of the transaction that this worker believes to be open. If a partition rejects this
    number, the retry first renews it. The other results stay as they are.
    """

    async def retry_if_outdated(append: Append, result: Appended | KafkaError) -> Appended | KafkaError:
        """Return the result of a second attempt if the transaction was outdated, and otherwise the first result."""
        if not isinstance(result, KafkaError) or not append.transaction or result.code not in OUTDATED:
            return result
        writes = ctx.engine.transactional_writes
        second_result = await writes.append_again(
            transactional_id, append, result, timeout_ms, add=ctx.version >= ADDS_SINCE
        )
        if isinstance(second_result, KafkaError):
            return translate_produce_error(second_result, ctx.version)
        return second_result

    if not any(isinstance(result, KafkaError) for result in results):
        return results
    # Begin all retries at once, so that batches of the producer's later requests cannot get ahead of them.
    return await asyncio.gather(*map(retry_if_outdated, appends, results))


def translate_produce_error(error: KafkaError, version: int) -> KafkaError:
    """Return the error of a transaction as producers of this Produce version expect it.

    Temporary errors become NOT_ENOUGH_REPLICAS, because every producer knows this error and retries after it. Only
    CONCURRENT_TRANSACTIONS stays from v12 on.
    """
    if error.code is ErrorCode.PRODUCER_FENCED:
        return KafkaError(ErrorCode.INVALID_PRODUCER_EPOCH, error.message)
    if error.code is ErrorCode.INVALID_TXN_STATE and version == ABORTABLE_SINCE:
        return KafkaError(ErrorCode.TRANSACTION_ABORTABLE, error.message)
    client_knows_error = version >= ADDS_SINCE and error.code is ErrorCode.CONCURRENT_TRANSACTIONS
    if error.code in TEMPORARY_ERRORS and not client_knows_error:
        return KafkaError(ErrorCode.NOT_ENOUGH_REPLICAS, error.message)
    return error
