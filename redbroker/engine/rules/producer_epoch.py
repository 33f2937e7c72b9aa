"""What a producer knows of the rules of transactions. Only their coordinator needs the state machine."""

from typing import NamedTuple

from redbroker.base.errors import ErrorCode

TRANSACTION_OVER_ERRORS = frozenset(
    {
        ErrorCode.INVALID_PRODUCER_EPOCH,
        ErrorCode.INVALID_PRODUCER_ID_MAPPING,
        ErrorCode.INVALID_TXN_STATE,
        ErrorCode.PRODUCER_FENCED,
    }
)
"""The errors that mean that a transaction is over: it was open for too long, or another producer has its id."""


class ProducerEpoch(NamedTuple):
    """A producer id and its epoch."""

    id: int
    epoch: int
