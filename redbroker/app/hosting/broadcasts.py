"""The part of the broadcast handlers in one run of an app."""

import time
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from redbroker.app.calls.runner import Runner
from redbroker.app.handlers.broadcast.positions import Positions, load_ends, move_back
from redbroker.app.handlers.broadcast.runner import BroadcastRunner
from redbroker.app.sending.sender import RunningInstance
from redbroker.client.consumer.config import ConsumerConfig

if TYPE_CHECKING:
    from redbroker.app.declarations.declarations import Declarations


class Broadcasts:
    """Knows where the broadcast handlers of an instance read, and creates their runners. Create it at the start."""

    def __init__(self, declared: Declarations, instance: RunningInstance) -> None:
        self._declared = declared
        self._instance = instance
        self._began_s = time.monotonic()
        self._positions: Positions = {}

    async def find_positions(self) -> None:
        """Note where each topic ends. Raises KafkaError.

        If the program has gone on without Redis, note instead where it ended when the app began to start.
        """
        engine = self._instance.connection.engine
        for name in self._declared.broadcasts:
            topic = await engine.topics.find(name)
            if topic is None:  # it was deleted just now, so all that it will have is new
                continue
            positions = await load_ends(engine, topic)
            late_since_s = self._find_late_since_s()  # only now: the program may have gone on during the request
            if late_since_s is not None:
                missed_s = time.monotonic() - late_since_s
                positions = await move_back(engine, topic, positions, time_ms=int((time.time() - missed_s) * 1000))
            self._positions |= positions

    def _find_late_since_s(self) -> float | None:
        """Return when the start has begun, if the program has gone on without Redis. Otherwise return None."""
        sender = self._declared.sender
        return self._began_s if sender.late_start is not None else sender.calls.late_since_s

    def list_runner_factories(self) -> list[Callable[[], Runner]]:
        """Return a function for each topic that creates its runner, at the start and for each restart."""
        declared = self._declared
        make_runner = partial(
            BroadcastRunner,
            instance=self._instance,
            sender=declared.sender,
            settings=declared.config.explicit_settings_for(ConsumerConfig),
            hooks=declared.hooks.handler,
            positions=self._positions,
        )
        return [partial(make_runner, subscriptions) for subscriptions in declared.broadcasts.values()]
