"""Notices that a log has kept the records of a committed transaction, but lost its marker. See lost_writes.py.

The transaction is then open again, and is usually aborted. No offset shows that, because a client does not learn where
its markers are. So after each new leader epoch, the last transaction of each producer before it is read.
"""

from collections import deque
from typing import TYPE_CHECKING, NamedTuple

from redbroker.wire.records import read_header

if TYPE_CHECKING:
    from redbroker.engine.log.reading import ReadResult
    from redbroker.engine.rules.producer_epoch import ProducerEpoch

TRANSACTIONS_MAX = 2_000
"""The most transactions of a partition that are remembered between two checks."""


class CommittedTransaction(NamedTuple):
    """The producer id and epoch of a transaction, and the offsets from its first record to its last in a partition."""

    producer: ProducerEpoch
    offsets: range

    def is_aborted(self, result: ReadResult) -> bool:
        """Return whether a read with `read_committed` from its first offset has found it aborted."""
        identity = (self.producer.id, self.offsets.start)
        if not any((aborted.producer_id, aborted.first_offset) == identity for aborted in result.aborted):
            return False
        header = read_header(result.batches[0].batch)
        return (header.producer_id, header.producer_epoch) == self.producer  # a later one can have a lost one's offset


class CommittedTransactions:
    """The latest transactions that this process has committed in one partition. `doubtful` ones must be read."""

    __slots__ = ("doubtful", "latest")

    def __init__(self) -> None:
        self.latest: deque[CommittedTransaction] = deque(maxlen=TRANSACTIONS_MAX)
        self.doubtful: set[CommittedTransaction] = set()

    def note_epoch_end(self, end_offset: int) -> None:
        """Doubt the last transaction of each producer in a leader epoch that has ended at this offset.

        Its records are in the log, but its marker may be lost. `LostWrites` reads those in `doubtful` to find out.
        """
        kept = [transaction for transaction in self.latest if transaction.offsets.stop <= end_offset]
        last_by_producer = {transaction.producer.id: transaction for transaction in kept}
        self.doubtful.update(last_by_producer.values())

    def forget_earlier(self) -> None:
        """Keep only the last transaction of each producer. If an earlier marker is lost, later records are, too."""
        last_by_producer = {transaction.producer.id: transaction for transaction in self.latest}
        self.latest = deque(last_by_producer.values(), maxlen=TRANSACTIONS_MAX)

    def forget(self, transaction: CommittedTransaction) -> None:
        """Stop watching a transaction whose loss is known."""
        if transaction in self.latest:
            self.latest.remove(transaction)
