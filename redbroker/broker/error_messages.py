"""The message of an error, as a response has it."""

from redbroker.base.errors import KafkaError, hide_redis_addresses

MESSAGE_LENGTH_MAX = 1_000
"""The longest error message in a response, in characters."""


def format_error_message(error: KafkaError) -> str:
    """Return the error's message for a client, cut to a length that every version can encode."""
    return hide_redis_addresses(error.message)[:MESSAGE_LENGTH_MAX]
