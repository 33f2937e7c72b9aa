"""What a subscription needs of the inbox in its option `inbox`. `outbox/handler_transaction.py` does the work."""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Any, Protocol, runtime_checkable

if TYPE_CHECKING:
    from redbroker.base.types import TopicPartition
    from redbroker.client.connection import Connection
    from redbroker.client.consumer.consumer import Consumer
    from redbroker.client.types import ConsumerRecord, OffsetAndMetadata

SKIPPED = object()
"""What a handler with an inbox returns if its group has handled the event before."""
SEAL_CHARACTERS = 90
"""So much of a commit's metadata is left for what `DatabaseWatch.seal` adds."""


class DatabaseWatch(Protocol):
    """Ties the commits of one runner to the database of its inbox. `outbox/group_watch.py` describes each call."""

    is_leaving: bool

    def prepare(self) -> AbstractAsyncContextManager[None]: ...
    async def run(self) -> None: ...
    async def begin(self, partition: TopicPartition, offset: int) -> None: ...
    def forget(self, partition: TopicPartition) -> None: ...
    def was_given_up(self, partition: TopicPartition, record: ConsumerRecord) -> bool: ...
    async def call(self, record: ConsumerRecord, run_handler: Callable[[], Awaitable[Any]]) -> Any: ...
    async def seal(
        self, commits: Mapping[TopicPartition, OffsetAndMetadata], timeout_ms: float | None
    ) -> dict[TopicPartition, OffsetAndMetadata]: ...


@runtime_checkable
class HandlerInbox(Protocol):
    """An `Inbox`, as `app.inbox(…)` returns it."""

    _keep_ms: int

    def _watch_database(self, subscription: Any, connection: Connection, consumer: Consumer) -> DatabaseWatch: ...
    def _check_subscription(self, app: Any, to: str | None) -> None: ...
    def _wrap_handler(
        self, function: Callable[..., Any], to: str | None, *, is_batch: bool = False
    ) -> Callable[..., Any]: ...
