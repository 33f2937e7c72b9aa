"""Reads from the cause of a dead letter whether sending it again unchanged can help."""

from redbroker.client.errors import BrokenBatchError, DeserializationError


def is_broken_batch(cause: str) -> bool:
    """Return whether the dead letter has the bytes of a whole batch. It can only be dismissed."""
    return cause.startswith(f"{BrokenBatchError.__name__}:")


def is_undecodable(cause: str) -> bool:
    """Return whether the record has failed before a handler got it, so that the same bytes would fail again."""
    return cause.startswith(f"{DeserializationError.__name__}:") or is_broken_batch(cause)
