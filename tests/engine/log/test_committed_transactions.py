"""After a failover, the last committed transaction of each producer is checked for a lost marker."""

from redbroker.engine.log.committed_transactions import CommittedTransaction, CommittedTransactions
from redbroker.engine.log.log import Log, Read, ReadResult
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.rules.producer_epoch import ProducerEpoch
from tests.support.log_transactions import LogWriter


def a_transaction(producer: int, offset: int, epoch: int = 0) -> CommittedTransaction:
    return CommittedTransaction(ProducerEpoch(producer, epoch), range(offset, offset + 1))


async def test_a_transaction_is_aborted_only_if_its_own_records_are(log: Log, topic: Topic) -> None:
    writer = LogWriter(log, topic, 1)
    for commit in (True, False):
        offset = await writer.write((None, b"v"))
        await writer.end(commit=commit)
        [result] = await log.read([Read(topic, 0, offset, 9_000, committed=True)], max_bytes=9_000)
        assert isinstance(result, ReadResult)
        assert a_transaction(1, offset).is_aborted(result) is not commit
        assert not a_transaction(1, offset, epoch=1).is_aborted(result)
        assert not a_transaction(2, offset).is_aborted(result)


def test_the_last_kept_transaction_of_each_producer_is_doubted_unless_its_loss_is_known() -> None:
    earlier, last, reported, truncated = map(a_transaction, (1, 1, 2, 1), (0, 2, 4, 6))
    transactions = CommittedTransactions()
    transactions.latest.extend((earlier, last, reported, truncated))
    for _ in range(2):
        transactions.forget(reported)
    transactions.note_epoch_end(5)
    assert transactions.doubtful == {last}
    transactions.forget_earlier()
    assert list(transactions.latest) == [truncated]
