"""What a subscription does about the name of its group before it joins: it takes over a former one, or warns."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Coroutine
from typing import TYPE_CHECKING, Any

from redbroker.app.handlers.new_group import log_if_group_is_new
from redbroker.app.handlers.renamed_group import load_earlier_names

if TYPE_CHECKING:
    from redbroker.app.handlers.subscription import Subscription
    from redbroker.app.renaming.former_name import FormerName
    from redbroker.client.clock import Clock
    from redbroker.client.connection import Connection
    from redbroker.client.consumer.consumer import Consumer


class GroupStart:
    """Prepares one run of a subscription."""

    def __init__(self, subscription: Subscription, connection: Connection, consumer: Consumer, clock: Clock) -> None:
        self._subscription = subscription
        self._engine = connection.engine
        self._consumer = consumer
        self._clock = clock
        self._former_name: FormerName | None = None
        if subscription.formerly is not None:
            from redbroker.app.renaming.former_name import FormerName  # it loads the modules of administration

            topic = subscription.topic.name
            self._former_name = FormerName(connection, old=subscription.formerly, new=subscription.group, topic=topic)

    @contextlib.asynccontextmanager
    async def prepare(self) -> AsyncIterator[None]:
        """Wait until the group may begin. It joins and leaves within the block."""
        subscription = self._subscription
        topic = subscription.topic.name
        former_name = self._former_name
        async with contextlib.nullcontext() if former_name is None else former_name.hold():
            is_reserved = former_name is not None and former_name.is_reserved
            subscription.reserved_group = subscription.formerly if is_reserved else None
            await log_if_group_is_new(self._engine, topic, self._consumer.config, self._clock.now_ms())
            subscription.earlier_groups = await load_earlier_names(
                self._engine, topic, subscription.group, subscription.formerly
            )
            yield

    def list_watches(self) -> list[Coroutine[Any, Any, None]]:
        """Return the coroutines that run beside the handlers. One raises if the group must stop."""
        return [] if self._former_name is None else [self._former_name.watch()]

    def describe_wait(self) -> dict[str, str]:
        """Return the keys of `health` that say why the group has not begun, or none."""
        if self._former_name is None or self._former_name.waits_for is None:
            return {}
        return {"state": "waiting", "waits_for": self._former_name.waits_for}
