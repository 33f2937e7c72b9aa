"""The error codes of transaction requests, as each version of a client expects them."""

from __future__ import annotations

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.errors import coordinator_error

FENCED_SINCE = {"InitProducerId": 4, "AddPartitionsToTxn": 2, "AddOffsetsToTxn": 2, "EndTxn": 2}
"""The first version of each API whose clients know PRODUCER_FENCED. Other APIs never return it (KIP-588)."""


def transaction_error(error: KafkaError, api: str, version: int) -> ErrorCode:
    """Return the error code for the response of this API."""
    if error.code is ErrorCode.PRODUCER_FENCED and version < FENCED_SINCE.get(api, version + 1):
        return ErrorCode.INVALID_PRODUCER_EPOCH
    return coordinator_error(error)
