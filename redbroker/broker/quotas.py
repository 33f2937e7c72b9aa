"""Limits the clients of one worker to their quotas.

    Produce          is appended and answered at once, with a throttle time. Then the client must pause (KIP-219).
                     It is rejected only if a pause of 30 seconds is not enough.
    Fetch            is answered without records while the client must pause, and is then not counted.
    topic changes    are rejected with THROTTLING_QUOTA_EXCEEDED, or before KIP-599, answered with a throttle time.
    other requests   count with the time of the event loop that their handlers use.

After a response with a throttle time, the worker also stops reading from the connection, because some clients do not
pause. While no quota is set, `active` is False, and requests cost nothing more.

With several workers, each uses a part of a quota (`redbroker.security.quota_rates`). The requests never wait for Redis:
a background task exchanges the demands.
"""

from __future__ import annotations

import heapq
import logging
import math
from collections.abc import Awaitable, Callable, Generator
from time import monotonic, perf_counter
from typing import TYPE_CHECKING, Any, Protocol, TypeVar, cast

import anyio

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import FoldedLog
from redbroker.broker.logins.login import Login
from redbroker.broker.session import Session
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.demands import exchange_demands
from redbroker.metrics import Text, labelled
from redbroker.security.quota_rates import PAUSE_S_MAX, Allowance, fair_part
from redbroker.security.quotas import (
    CLIENT_ID_MAX,
    CLIENT_KEYS,
    CONNECTIONS,
    CONSUMER_BYTES,
    IP_KEYS,
    MUTATIONS,
    PRODUCER_BYTES,
    REQUEST_TIME,
    Limit,
    QuotaTable,
    unpack_quotas,
)

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.settings.config import Settings


T = TypeVar("T")
log = logging.getLogger(__name__)

EXCHANGE_S = 0.25
"""How often the workers exchange their demands. Stretched, it must stay well below the time after which they expire."""
BURST_S = {MUTATIONS: 11.0, CONNECTIONS: 11.0}
"""After a break, clients may use the quota of this time at once: as in Kafka for these two, else `USUAL_BURST_S`."""
USUAL_BURST_S = 1.0
SHORTER_PAUSE_S_MAX = {REQUEST_TIME: 1.0}
"""The longest pause for request time is Kafka's, so that groups keep their members."""
PAUSE_S_MIN = 0.05
"""Clients need not pause for less, because some log each pause. What they have used more is part of the next pause."""
BALANCES_MAX = 10_000
"""Users and client ids with their own balance. Any others share one, so that new client ids cannot evade a quota."""
SHARED_MAX = 1_000
SMALL_SHARE = 0.03
"""A worker stores the demands of at most so many quotas, and none below this share of a quota."""
UNREPORTED_SHARE = 0.3
"""All demands that are too small to be stored are together at most this share of a quota."""


class Client(Protocol):
    """The part of a `RequestContext` that quotas use."""

    session: Session
    login: Login | None
    client_id: str | None
    throttle_ms: int


Handler = Callable[[Any, Any], Awaitable[Any]]


class Quotas:
    """The quotas of a worker's clients. If `active` is False, callers need not call anything else."""

    def __init__(self, engine: Engine, settings: Settings) -> None:
        self.active = False
        self.paused_s: dict[str, float] = {}
        """The throttle times that clients received, by type of quota."""
        self._engine = engine
        self._settings = settings
        self._keys = MetaKeys(settings.key_prefix)
        self._table = QuotaTable({})
        self._balances: dict[str, Allowance] = {}  # by type of quota, and user or client id
        self._found: dict[tuple[str, str, str], Allowance | None] = {}  # by type, principal and client id
        self._demands: dict[str, list[float]] = {}  # of the other workers
        self._closed_log = FoldedLog(log)
        self._reported = False  # whether the other workers know a demand of this one
        self._changed = anyio.Event()
        engine.security.on_change.append(self.reload)
        self.reload()

    def reload(self) -> None:
        """Use the quotas that are set now."""
        stored = self._engine.security.quotas
        quotas = unpack_quotas(stored)
        known = CLIENT_KEYS | IP_KEYS
        if sum(key in known for values in quotas.values() for key in values) < len(stored):
            log.error("Some quotas in Redis are unknown and have no effect. Were they added by a newer version?")
        self._table = QuotaTable(quotas)
        self._found.clear()
        self.active = bool(self._table.keys)
        if self.active:
            self._changed.set()
        else:
            self._balances.clear()

    # --- requests ---------------------------------------------------------------------------------------------

    async def respond(self, handler: Handler, request: Any, ctx: Client, *, produces: bool) -> Any:
        """Call the handler of a request, and return its response with the throttle time."""
        if ctx.login is not None and not ctx.login.complete:
            return await handler(request, ctx)  # a part of a login
        balance = self._balance_of(PRODUCER_BYTES, ctx) if produces else None
        if balance is not None and balance.pause_s(monotonic()) > PAUSE_S_MAX:
            self.exceeded(PRODUCER_BYTES, ctx)
            raise overdrawn()
        timed = Timed(handler(request, ctx)) if REQUEST_TIME in self._table.keys else None
        try:
            response = await (timed or handler(request, ctx))
        finally:  # failed requests count, too
            if timed is not None:
                self.use(REQUEST_TIME, timed.seconds * 100, ctx)
            if balance is not None:  # it may have been replaced since
                self.use(PRODUCER_BYTES, batch_bytes(request), ctx)
        if ctx.throttle_ms and hasattr(response, "throttle_time_ms"):
            response.throttle_time_ms = max(response.throttle_time_ms, ctx.throttle_ms)
        return response

    def use(self, key: str, amount: float, ctx: Client) -> None:
        """Count an amount. If the quota is then exceeded, the client must pause."""
        if balance := self._balance_of(key, ctx):
            self._pause(key, balance.use(amount, monotonic()), ctx)

    def exceeded(self, key: str, ctx: Client) -> bool:
        """Return True if the quota is exceeded. The client must then pause, and its request is not served."""
        balance = self._balance_of(key, ctx)
        return balance is not None and self._pause(key, balance.pause_s(monotonic()), ctx)

    def fetch_bytes(self, wanted: int, ctx: Client) -> int:
        """Return how many bytes one response may contain, so that the client need not pause for long."""
        balance = self._balance_of(CONSUMER_BYTES, ctx)
        return wanted if balance is None else min(wanted, int(balance.part * balance.burst_s) + 1)

    def change_partitions(self, count: int, ctx: Client, *, rejects: bool) -> None:
        """Count partitions before they are created or deleted.

        With `rejects`, raise THROTTLING_QUOTA_EXCEEDED if the quota is exceeded. Older clients do not know this error.
        They only receive a throttle time.
        """
        if not self.active:
            return
        count = min(count, self._settings.partitions_max)  # more are rejected, and should not count
        if not rejects:
            self.use(MUTATIONS, count, ctx)
        elif self.exceeded(MUTATIONS, ctx):
            raise KafkaError(
                ErrorCode.THROTTLING_QUOTA_EXCEEDED,
                f"The quota {MUTATIONS} is exceeded. Retry after {ctx.throttle_ms} ms, or increase the quota.",
            )
        elif balance := self._balance_of(MUTATIONS, ctx):
            balance.use(count, monotonic())

    def admits(self, ip: str) -> bool:
        """Count a new connection, or return False if the address has too many per second."""
        limit = self._table.connections(ip) if CONNECTIONS in self._table.keys else None
        if limit is None:
            return True
        balance = self._balance(CONNECTIONS, limit)
        now_s = monotonic()
        if balance.pause_s(now_s):
            message = "A connection from %s is closed, because its quota is %g new ones per second. fix: %s."
            fix = f"redbroker quota set --ip {ip} --connections NUMBER"
            self._closed_log.add(ip, logging.WARNING, message, ip, limit.rate, fix)
            return False
        balance.use(1, now_s)
        return True

    def write(self, text: Text) -> None:
        """Append the metrics."""
        text.counter(
            "redbroker_throttle_seconds_total",
            "Throttle times that clients received, by type of quota.",
            [(labelled(quota=key), seconds) for key, seconds in list(self.paused_s.items())],
        )

    # --- other workers ----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """While quotas are set, share them with the other workers. Never returns."""
        while True:
            if not self.active:
                self._changed = anyio.Event()
                await self._changed.wait()
            await anyio.sleep(self._pause_s)
            try:
                await self._share()
            except KafkaError as error:
                log.debug("The quotas are not shared anew. The workers keep their parts: %s", error)

    async def _share(self) -> None:
        """Exchange the demands with the other workers, and take a fair part of each quota."""
        now_s = monotonic()
        if idle := [name for name, balance in self._balances.items() if balance.idle(now_s)]:
            for name in idle:
                del self._balances[name]
            self._found.clear()
        demands = {name: balance.demand(now_s) for name, balance in self._balances.items()}
        workers = self._workers
        self._demands = await self._exchange(demands) if workers > 1 else {}
        for name, demand in demands.items():
            if balance := self._balances.get(name):
                part = fair_part(balance.rate, demand, self._demands.get(name, ()), workers)
                balance.share(part, workers, monotonic())

    async def _exchange(self, demands: dict[str, float]) -> dict[str, list[float]]:
        """Store the demands of this worker, and return those of the others. If all are small, do not ask Redis."""
        small = min(SMALL_SHARE, UNREPORTED_SHARE / self._workers)
        used = {name: demand for name, demand in demands.items() if demand > small * self._balances[name].rate}
        if not used and not self._reported:
            return {}
        if len(used) > SHARED_MAX:
            most = heapq.nlargest(SHARED_MAX, used, key=lambda name: used[name] / self._balances[name].rate)
            used = {name: used[name] for name in most}
        engine = self._engine
        others = await exchange_demands(engine.storage, self._keys, engine.workers.node_id, used, self._pause_s)
        self._reported = bool(used)
        return others

    @property
    def _pause_s(self) -> float:
        return EXCHANGE_S * self._engine.workers.stretch()

    @property
    def _workers(self) -> int:
        return max(1, len(self._engine.workers.live()))

    # --- balances ---------------------------------------------------------------------------------------------

    def _balance_of(self, key: str, ctx: Client) -> Allowance | None:
        """Return the balance of the quota that applies to the client, or None if it has no quota of this type."""
        client_id = (ctx.client_id or "")[:CLIENT_ID_MAX]
        client = key, ctx.session.principal, client_id
        try:
            return self._found[client]
        except KeyError:
            if len(self._found) >= BALANCES_MAX:
                self._found.clear()
            user = ctx.session.principal.partition(":")[2]
            limit = self._table.limit(key, user, client_id) if key in self._table.keys else None
            balance = self._found[client] = None if limit is None else self._balance(key, limit)
            return balance

    def _balance(self, key: str, limit: Limit) -> Allowance:
        name = f"{key}:{limit.entity.pack()}"
        if name not in self._balances and len(self._balances) >= BALANCES_MAX:
            name = f"{key}:{limit.rate}"
        balance = self._balances.get(name)
        if balance is None or balance.rate != limit.rate:
            workers = self._workers
            part = fair_part(limit.rate, 0.0, self._demands.get(name, ()), workers)
            burst_s = BURST_S.get(key, USUAL_BURST_S)
            balance = self._balances[name] = Allowance(limit.rate, part, workers, burst_s, monotonic())
        return balance

    def _pause(self, key: str, pause_s: float, ctx: Client) -> bool:
        """Set the throttle time of the response. Return False if the client need not pause."""
        if pause_s < PAUSE_S_MIN:
            return False
        pause_ms = math.ceil(min(pause_s, SHORTER_PAUSE_S_MAX.get(key, PAUSE_S_MAX)) * 1_000)
        if pause_ms > ctx.throttle_ms:
            self.paused_s[key] = self.paused_s.get(key, 0.0) + (pause_ms - ctx.throttle_ms) / 1_000
            ctx.throttle_ms = pause_ms
        return True


class Timed(Awaitable[T]):
    """Awaits a handler, and measures how long it occupies the event loop. Its waiting does not count."""

    __slots__ = ("_handling", "seconds")

    def __init__(self, handling: Awaitable[T]) -> None:
        self._handling = handling
        self.seconds = 0.0

    def __await__(self) -> Generator[Any, Any, T]:
        steps = self._handling.__await__()
        step = steps.send
        value = None
        while True:
            began_s = perf_counter()
            try:
                waiting = step(value)
            except StopIteration as end:
                return cast("T", end.value)
            finally:
                self.seconds += perf_counter() - began_s
            try:
                value = yield waiting
                step = steps.send
            except BaseException as error:
                value = error
                step = steps.throw


def batch_bytes(produced: Any) -> int:
    """Return the size of all batches in a Produce request."""
    nbytes = 0
    for topic in produced.topic_data:
        for part in topic.partition_data:
            nbytes += len(part.records or b"")
    return nbytes


def overdrawn(key: str = PRODUCER_BYTES) -> KafkaError:
    """Return the error for batches if the longest pause cannot pay back the balance. All clients retry after it.

    Otherwise, clients could evade the quota with many connections, because each may send one request.
    """
    return KafkaError(
        ErrorCode.KAFKA_STORAGE_ERROR,
        f"The clients that share the quota {key} have exceeded it by more than {PAUSE_S_MAX:.0f}"
        " seconds. Retry later, or increase the quota.",
    )
