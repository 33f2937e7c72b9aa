"""How errors look: a sentence, and an HTTP status."""

from redbroker.base.errors import ErrorCode, KafkaError

STATUS_BY_ERROR_CODE = {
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


def get_http_status(error: Exception | None) -> int:
    """Return the HTTP status for a page that shows this error, or 200 if `error` is None.

    A `KafkaError` whose code has no status of its own gets 503 if it is retriable. All other errors get 400.
    """
    if error is None:
        return 200
    if not isinstance(error, KafkaError):
        return 400
    default_status = 503 if error.retriable else 400
    return STATUS_BY_ERROR_CODE.get(error.code, default_status)


def format_error(error: Exception | None) -> str:
    """Return the message without Kafka's code, or an empty string without an error."""
    return error.message if isinstance(error, KafkaError) else str(error or "")
