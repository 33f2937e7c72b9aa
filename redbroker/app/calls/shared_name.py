"""The error for a handler and the stream application of another service that would read one topic under one name."""

from redbroker.base.errors import ErrorCode, KafkaError


def build_shared_name_error(name: str, topic: str, other: str) -> KafkaError:
    """Return the error for the one that starts later. `other` was there first, such as `a stream application`."""
    return KafkaError(
        ErrorCode.INVALID_REQUEST,
        f"The name {name!r} is in use by {other} that also reads {topic}. Groups and stream applications share one set"
        " of names, so each of the two would get only a part of the records. Fix: use another name for the one that is"
        " new. If it replaces the other, stop that one first.",
    )
