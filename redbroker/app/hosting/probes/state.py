"""What an app does now. Its event loop notes this every second, and any thread can read it.

An app is alive unless a restart would help. So it is alive while Redis is unreachable, even if handlers wait for Redis.
"""

import asyncio
import time
from typing import Any, NamedTuple

from redbroker.app.hosting.host import Host
from redbroker.base.background import ensure_own_future

SAMPLE_S = 1.0
STARTING_SAMPLE_S = 0.05
LATE_S = 3.0
"""After this time without a response, the event loop is blocked, or Redis is unreachable."""


class State(NamedTuple):
    """What an app does, and whether it is alive: a restart would not help.

    `name` is starting, waiting, ready, unreachable, rejected, stuck, blocked or stopping.
    """

    name: str
    is_alive: bool = True

    @property
    def is_ready(self) -> bool:
        """Whether the process can serve. One that is `waiting` for Redis is a web server, or has an outbox."""
        return self.name in ("ready", "waiting")


class Watch:
    """Watches an app within `with`, in its event loop. `health`: the last result of `app.health()`."""

    def __init__(self, app: Host) -> None:
        self._app = app
        self._earlier_instance = app.instance
        session_ms = app.config.session_timeout_ms or app.connection.settings.group_consumer_session_timeout_ms
        self._session_s = session_ms / 1000  # after this long without heartbeats, groups remove this process
        self._sampled_s = time.monotonic()
        self._redis_replied_s = self._sampled_s
        self._has_started = False
        self._pending_ping: asyncio.Future[bool] | None = None
        self.health: dict[str, Any] = app.instance.health()

    def __enter__(self) -> None:
        self._sample()

    def __exit__(self, *_: object) -> None:
        self._timer.cancel()

    @property
    def state(self) -> State:
        """The state of the app, from the last sample and its age. Any thread can read it."""
        blocked_s = time.monotonic() - self._sampled_s
        instance = self._app.instance
        # A short run can end before a sample has set `_has_started`, so ask its supervisor, too. But ignore the
        # instance that the host had before this run: it may have ended long ago.
        has_ended = instance is not self._earlier_instance and instance.supervisor.ended.is_set()
        if (self._has_started or has_ended) and not instance.is_running:
            return State("stopping")
        if blocked_s > LATE_S:  # the event loop takes no samples. After the session timeout, its groups remove it
            return State("blocked", is_alive=blocked_s < self._session_s)
        if not self._has_started:
            return State("starting")
        if self.health["waiting"]:  # it has started without Redis, and has not connected yet
            return State("waiting")
        if self._sampled_s - self._redis_replied_s > LATE_S:
            return State("unreachable")
        if (self.health["streams"] or {}).get("state") == "rejected":  # handlers that send wait for Redis, too
            return State("rejected")
        if self.health["healthy"]:
            return State("ready")
        if self.health["sending"]["stalls"] and not self.health["failure"]:  # handlers wait for a Redis that is full
            return State("rejected")
        return State("stuck", is_alive=False)

    def _sample(self) -> None:
        """Note that the event loop runs, read the app's health, ping Redis, and schedule the next sample."""
        loop = asyncio.get_running_loop()
        now_s = time.monotonic()
        # An instance in another event loop does not count: it only sends, for blocking calls.
        is_running = self._app.instance.is_running and self._app.calls.loop is loop
        self._timer = loop.call_later(SAMPLE_S if is_running else STARTING_SAMPLE_S, self._sample)
        # No ping is sent before the start, or while the event loop is blocked. Do not blame Redis for that time.
        if not self._has_started or self.health["waiting"] or now_s - self._sampled_s > LATE_S:
            self._redis_replied_s = now_s
        if is_running:
            self.health = self._app.instance.health()
            self._has_started = True
        if is_running and self._app.instance.is_connected:
            self._ping_redis()
        self._sampled_s = now_s

    def _ping_redis(self) -> None:
        """Begin to check whether Redis is reachable, unless the last check still waits."""
        if self._pending_ping is None or self._pending_ping.done():
            self._pending_ping = ensure_own_future(self._app.connection.engine.is_reachable())
            self._pending_ping.add_done_callback(self._on_ping_done)

    def _on_ping_done(self, ping: asyncio.Future[bool]) -> None:
        if not ping.cancelled() and ping.result():
            self._redis_replied_s = time.monotonic()
