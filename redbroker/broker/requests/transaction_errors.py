"""The error codes of transaction requests, as each version of a client expects them."""

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.groups.errors import to_coordinator_error_code

FENCED_SINCE = {"InitProducerId": 4, "AddPartitionsToTxn": 2, "AddOffsetsToTxn": 2, "EndTxn": 2}
"""The first version of each API whose clients know PRODUCER_FENCED. Other APIs never return it (KIP-588)."""


def translate_transaction_error(error: KafkaError, api_name: str, version: int) -> ErrorCode:
    """Return the error code that clients of this API and version understand."""
    knows_fenced = api_name in FENCED_SINCE and version >= FENCED_SINCE[api_name]
    if error.code is ErrorCode.PRODUCER_FENCED and not knows_fenced:
        return ErrorCode.INVALID_PRODUCER_EPOCH
    return to_coordinator_error_code(error)
