"""What a subscription needs of the inbox in its option `inbox`. `outbox/handler_transaction.py` does the work."""

from collections.abc import Callable
from typing import Any, Protocol, runtime_checkable

SKIPPED = object()
"""What a handler with an inbox returns if its group has handled the event before."""


@runtime_checkable
class HandlerInbox(Protocol):
    """An `Inbox`, as `app.inbox(…)` returns it."""

    _keep_ms: int

    def _check_subscription(self, app: Any, to: str | None) -> None: ...
    def _wrap_handler(
        self, function: Callable[..., Any], to: str | None, *, is_batch: bool = False
    ) -> Callable[..., Any]: ...
