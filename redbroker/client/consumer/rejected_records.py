"""The error of a transaction some of whose records their topics have rejected."""

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from redbroker.base.errors import RECORD_ERRORS, ErrorCode, KafkaError

if TYPE_CHECKING:
    from redbroker.client.errors import DeliveryError
    from redbroker.client.producer.transactions import EncodedRecord

REJECTIONS = RECORD_ERRORS | {
    ErrorCode.INVALID_TOPIC_EXCEPTION,
    ErrorCode.POLICY_VIOLATION,
    ErrorCode.TOPIC_AUTHORIZATION_FAILED,
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION,
}
"""Errors that concern a record or its topic. Records for other topics may be accepted."""


class RejectedRecords(KafkaError):
    """A transaction has failed, because some of its records or jobs were rejected. Without those, it may succeed.

    It has the code and message of `first_error`. `errors` has the error of each of `records` that was rejected, and
    None for the others.
    """

    def __init__(
        self, first_error: KafkaError, records: Sequence[EncodedRecord], errors: Sequence[DeliveryError | None]
    ) -> None:
        super().__init__(first_error.code, first_error.message)
        self.first_error = first_error
        self._records = records  # keeps them alive, so that no other object gets one of their ids
        self._errors_by_id: dict[int, DeliveryError] = {}
        for record, error in zip(records, errors, strict=True):
            if error is not None:
                self._errors_by_id[id(record)] = error

    def find_error(self, records: Iterable[EncodedRecord]) -> DeliveryError | None:
        """Return the error of the first of these records that was rejected; None if none was."""
        for record in records:
            if error := self._errors_by_id.get(id(record)):
                return error
        return None
