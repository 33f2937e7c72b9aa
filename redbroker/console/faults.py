"""How errors look: a sentence, and an HTTP status."""

from __future__ import annotations

from redbroker.base.errors import ErrorCode, KafkaError

STATUS = {
    ErrorCode.UNKNOWN_TOPIC_OR_PARTITION: 404,
    ErrorCode.GROUP_ID_NOT_FOUND: 404,
    ErrorCode.RESOURCE_NOT_FOUND: 404,
    ErrorCode.TOPIC_AUTHORIZATION_FAILED: 403,
    ErrorCode.GROUP_AUTHORIZATION_FAILED: 403,
    ErrorCode.CLUSTER_AUTHORIZATION_FAILED: 403,
    ErrorCode.NON_EMPTY_GROUP: 409,
    ErrorCode.TRANSACTIONAL_ID_NOT_FOUND: 404,
    ErrorCode.TRANSACTIONAL_ID_AUTHORIZATION_FAILED: 403,
}


def status_of(error: Exception | None) -> int:
    """Return the status of a page with this error, or 200 without one.

    It is 503 if a retry can help.
    """
    if error is None:
        return 200
    return STATUS.get(error.code, 503 if error.retriable else 400) if isinstance(error, KafkaError) else 400


def sentence_of(error: Exception | None) -> str:
    """Return the message without Kafka's code, or an empty text without an error."""
    return error.message if isinstance(error, KafkaError) else str(error or "")
