"""Checks the code of a `KafkaError`, which the engine raises for a request, and returns for a partition."""

from collections.abc import Awaitable, Iterator
from contextlib import contextmanager

import pytest

from redbroker.base.errors import ErrorCode, KafkaError


@contextmanager
def raises_code(code: ErrorCode, match: str | None = None) -> Iterator[pytest.ExceptionInfo[KafkaError]]:
    """The block must raise an error with this code."""
    with pytest.raises(KafkaError, match=match) as raised:
        yield raised
    assert raised.value.code is code, raised.value


async def error_of(call: Awaitable[object]) -> ErrorCode:
    """Return the code of the error that the call must raise."""
    with pytest.raises(KafkaError) as raised:
        await call
    return raised.value.code


def code_of(result: object) -> ErrorCode:
    """Return the code of a result that must be an error."""
    assert isinstance(result, KafkaError), result
    return result.code
