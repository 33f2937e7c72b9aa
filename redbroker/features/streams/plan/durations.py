"""Durations in the arguments of operations, such as `grace="10s"`."""

from redbroker.base.durations import DurationError, Span, span_to_ms
from redbroker.base.errors import ErrorCode, KafkaError


def parse_duration_ms(name: str, span: Span, *, min_ms: int = 0) -> int:
    """Convert the duration in the argument `name` to ms.

    Raises STREAMS_INVALID_TOPOLOGY if it is wrong, or below `min_ms`.
    """
    try:
        return span_to_ms(name, span, min_ms=min_ms)
    except DurationError as error:
        raise KafkaError(ErrorCode.STREAMS_INVALID_TOPOLOGY, str(error)) from None
