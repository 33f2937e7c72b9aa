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

import heapq
import logging
import math
from collections.abc import Awaitable, Callable, Generator
from time import monotonic, perf_counter
from typing import TYPE_CHECKING, Any, Protocol, cast

import anyio

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.base.folded_log import RateLimitedLog
from redbroker.base.periodic import repeat_after
from redbroker.broker.logins.login import Login
from redbroker.broker.session import Session
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.demands import exchange_demands
from redbroker.metrics import Text, format_labels
from redbroker.security.quota_rates import PAUSE_S_MAX, Allowance, compute_fair_part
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


log = logging.getLogger(__name__)

EXCHANGE_S = 0.25
"""How often the workers exchange their demands. Times the interval multiplier of a large cluster, it must stay well
below the time after which they expire."""
BURST_S = {MUTATIONS: 11.0, CONNECTIONS: 11.0}
"""After a break, clients may use the quota of this time at once: as in Kafka for these two, else `DEFAULT_BURST_S`."""
DEFAULT_BURST_S = 1.0
SHORTER_PAUSE_S_MAX = {REQUEST_TIME: 1.0}
"""The longest pause for request time is Kafka's, so that groups keep their members."""
PAUSE_S_MIN = 0.05
"""Clients need not pause for less, because some log each pause. What they have used more is part of the next pause."""
PAGE_S = 4.0
"""One page of a list may load the quota of this time, so that the user's consumers need not pause long."""
BALANCES_MAX = 10_000
"""Users and client ids with their own balance. Any others share one, so that new client ids cannot evade a quota."""
REPORTED_DEMANDS_MAX = 1_000
"""A worker stores the demands of at most so many quotas."""
SMALL_SHARE = 0.03
"""A worker stores no demand below this share of a quota."""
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
    """The quotas of a worker's clients. If `active` is False, callers need not call anything else.

    A `key` is a type of quota, such as `producer_byte_rate`. A balance is what the clients that share a quota may
    still use on this worker (`Allowance`).
    """

    def __init__(self, engine: Engine, settings: Settings) -> None:
        self.active = False
        self.paused_s: dict[str, float] = {}
        """The throttle times that clients received, by type of quota."""
        self._engine = engine
        self._settings = settings
        self._keys = MetaKeys(settings.key_prefix)
        self._table = QuotaTable({})
        self._balances: dict[str, Allowance] = {}  # by type of quota, and user or client id
        self._balances_by_client: dict[tuple[str, str, str], Allowance | None] = {}  # by type, principal and client id
        self._other_demands: dict[str, list[float]] = {}  # of the other workers
        self._closed_log = RateLimitedLog(log)
        self._has_reported_demands = False  # whether the other workers know a demand of this one
        self._activated = anyio.Event()
        engine.security.on_change.append(self.reload)
        self.reload()

    def reload(self) -> None:
        """Use the quotas that are stored now, and set `active`. Log an error if some of them are unknown."""
        stored_fields = self._engine.security.quotas
        quotas = unpack_quotas(stored_fields)
        supported_keys = CLIENT_KEYS | IP_KEYS
        supported_count = sum(len(rates.keys() & supported_keys) for rates in quotas.values())
        if supported_count < len(stored_fields):
            log.error("Some quotas in Redis are unknown and have no effect. Were they added by a newer version?")
        self._table = QuotaTable(quotas)
        self._balances_by_client.clear()
        self.active = bool(self._table.keys)
        if self.active:
            self._activated.set()
        else:
            self._balances.clear()

    # --- requests ---------------------------------------------------------------------------------------------

    async def respond(self, handler: Handler, request: Any, ctx: Client, *, produces: bool) -> Any:
        """Call the handler of a request, count what it has used, and return its response with the throttle time.

        `produces` is True for a Produce request. Usually it is served even if the quota is exceeded, and the client
        pauses afterwards. But if the client would have to pause for more than `PAUSE_S_MAX`, the request is rejected
        with a retriable error.
        """
        if ctx.login is not None and not ctx.login.complete:
            return await handler(request, ctx)  # the requests of a login do not count
        produce_balance = self._find_client_balance(PRODUCER_BYTES, ctx) if produces else None
        if produce_balance is not None and produce_balance.compute_pause_s(monotonic()) > PAUSE_S_MAX:
            self.throttle_if_exceeded(PRODUCER_BYTES, ctx)  # sets the throttle time
            raise make_overdrawn_error()
        timed_call = Timed(handler(request, ctx)) if REQUEST_TIME in self._table.keys else None
        try:
            if timed_call is None:
                response = await handler(request, ctx)
            else:
                response = await timed_call
        finally:  # failed requests count, too
            if timed_call is not None:
                self.use(REQUEST_TIME, timed_call.seconds * 100, ctx)  # this quota is in percent
            # `use` looks up the balance again, because the quota may have changed while the handler ran.
            if produce_balance is not None:
                self.use(PRODUCER_BYTES, sum_batch_bytes(request), ctx)
        if ctx.throttle_ms and hasattr(response, "throttle_time_ms"):
            response.throttle_time_ms = max(response.throttle_time_ms, ctx.throttle_ms)
        return response

    def use(self, key: str, amount: float, ctx: Client) -> None:
        """Count an amount against the client's quota of this type. If that is then exceeded, set `ctx.throttle_ms`."""
        if balance := self._find_client_balance(key, ctx):
            pause_s = balance.use(amount, monotonic())
            self._throttle(key, pause_s, ctx)

    def throttle_if_exceeded(self, key: str, ctx: Client) -> bool:
        """If the client has exceeded its quota of this type, set `ctx.throttle_ms` and return True.

        The client must then pause, and the caller does not serve its request.
        """
        balance = self._find_client_balance(key, ctx)
        if balance is None:
            return False
        return self._throttle(key, balance.compute_pause_s(monotonic()), ctx)

    def limit_fetch_bytes(self, requested_bytes: int, ctx: Client) -> int:
        """Return how many of the requested bytes one response may contain, so that the client need not pause long."""
        balance = self._find_client_balance(CONSUMER_BYTES, ctx)
        if balance is None:
            return requested_bytes
        # `part` is the rate that this worker may use, and a client can save up that rate for `burst_s` seconds.
        burst_bytes = int(balance.part * balance.burst_s)
        return min(requested_bytes, burst_bytes + 1)

    def find_page_bytes(self, ctx: Client) -> int | None:
        """Return after how many loaded bytes a page of a list must end, or None without a quota to consume."""
        balance = self._find_client_balance(CONSUMER_BYTES, ctx)
        if balance is None:
            return None
        return int(balance.even_part * PAGE_S) + 1

    def count_partition_changes(self, count: int, ctx: Client, *, rejects: bool) -> None:
        """Count partitions against the client's quota, before they are created or deleted.

        `rejects` is True if the client knows the error THROTTLING_QUOTA_EXCEEDED (KIP-599). This raises that error if
        the quota was exceeded before this call. An older client is never rejected, and only receives a throttle time.
        """
        if not self.active:
            return
        count = min(count, self._settings.partitions_max)  # a request for more fails, so the excess is not counted
        if not rejects:
            self.use(MUTATIONS, count, ctx)
        elif self.throttle_if_exceeded(MUTATIONS, ctx):
            raise KafkaError(
                ErrorCode.THROTTLING_QUOTA_EXCEEDED,
                f"The quota {MUTATIONS} is exceeded. Retry after {ctx.throttle_ms} ms, or increase the quota.",
            )
        elif balance := self._find_client_balance(MUTATIONS, ctx):
            balance.use(count, monotonic())

    def admit_connection(self, ip: str) -> bool:
        """Count a new connection and return True, or log a warning and return False if the address opens too many."""
        limit = self._table.find_connection_limit(ip) if CONNECTIONS in self._table.keys else None
        if limit is None:
            return True
        balance = self._ensure_balance(CONNECTIONS, limit)
        now_s = monotonic()
        if balance.compute_pause_s(now_s):  # not 0: the quota is used up
            message = "A connection from %s is closed, because its quota is %g new ones per second. fix: %s"
            fix = f"redbroker quota set --ip {ip} --connections NUMBER"
            self._closed_log.add(ip, logging.WARNING, message, ip, limit.rate, fix)
            return False
        balance.use(1, now_s)
        return True

    def write(self, text: Text) -> None:
        """Append the throttle times that clients have received to the metrics in `text`."""
        text.counter(
            "redbroker_throttle_seconds_total",
            "Throttle times that clients received, by type of quota.",
            [(format_labels(quota=key), seconds) for key, seconds in list(self.paused_s.items())],
        )

    # --- other workers ----------------------------------------------------------------------------------------

    async def run(self) -> None:
        """While quotas are set, share them with the other workers. Never returns."""
        await repeat_after("The sharing of quotas", self._share_quotas, self._wait_for_exchange)

    async def _wait_for_exchange(self) -> None:
        """Wait until quotas are set, and then for one interval."""
        if not self.active:
            self._activated = anyio.Event()
            await self._activated.wait()
        await anyio.sleep(self._exchange_interval_s)

    async def _share_quotas(self) -> None:
        """Divide each quota anew among the workers, by how much their clients demand.

        A quota is for the whole cluster, but each worker enforces its part alone, with a token bucket (a balance). So
        the workers exchange their demands, the rates that their clients use, through Redis. Balances that are not used
        any more are dropped first.
        """
        now_s = monotonic()
        if idle_names := [name for name, balance in self._balances.items() if balance.is_idle(now_s)]:
            for name in idle_names:
                del self._balances[name]
            self._balances_by_client.clear()
        demands = {name: balance.take_demand(now_s) for name, balance in self._balances.items()}
        worker_count = self._worker_count
        self._other_demands = await self._exchange_demands(demands) if worker_count > 1 else {}
        for name, demand in demands.items():
            if balance := self._balances.get(name):
                part = compute_fair_part(balance.rate, demand, self._other_demands.get(name, ()), worker_count)
                balance.set_part(part, worker_count, monotonic())

    async def _exchange_demands(self, demands: dict[str, float]) -> dict[str, list[float]]:
        """Store this worker's demands in Redis, and return those of the other workers.

        A demand is the rate at which the clients of a worker use a quota. Both dicts have the names of the balances as
        keys. Only demands above a small share of their quota are stored. If there are none, and none were stored last
        time, return an empty dict without a call to Redis.
        """
        share_min = min(SMALL_SHARE, UNREPORTED_SHARE / self._worker_count)
        large_demands = {
            name: demand for name, demand in demands.items() if demand > share_min * self._balances[name].rate
        }
        if not large_demands and not self._has_reported_demands:
            return {}
        if len(large_demands) > REPORTED_DEMANDS_MAX:
            largest_names = heapq.nlargest(
                REPORTED_DEMANDS_MAX, large_demands, key=lambda name: demands[name] / self._balances[name].rate
            )
            large_demands = {name: demands[name] for name in largest_names}
        engine = self._engine
        other_demands = await exchange_demands(
            engine.storage, self._keys, engine.workers.node_id, large_demands, self._exchange_interval_s
        )
        self._has_reported_demands = bool(large_demands)
        return other_demands

    @property
    def _exchange_interval_s(self) -> float:
        """The time between two exchanges of demands. It is longer in a cluster with many workers."""
        return EXCHANGE_S * self._engine.workers.interval_multiplier()

    @property
    def _worker_count(self) -> int:
        return max(1, len(self._engine.workers.live()))

    # --- balances ---------------------------------------------------------------------------------------------

    def _find_client_balance(self, key: str, ctx: Client) -> Allowance | None:
        """Return the token bucket of the client's quota of the type `key`, or None if it has no such quota.

        The result is cached for each principal and client id.
        """
        client_id = (ctx.client_id or "")[:CLIENT_ID_MAX]
        cache_key = key, ctx.session.principal, client_id
        try:
            return self._balances_by_client[cache_key]
        except KeyError:
            if len(self._balances_by_client) >= BALANCES_MAX:
                self._balances_by_client.clear()
            user = ctx.session.principal.partition(":")[2]  # "alice" of "User:alice"
            limit = self._table.find_limit(key, user, client_id) if key in self._table.keys else None
            balance = None if limit is None else self._ensure_balance(key, limit)
            self._balances_by_client[cache_key] = balance
            return balance

    def _ensure_balance(self, key: str, limit: Limit) -> Allowance:
        """Return the token bucket for a quota of the type `key`. Create it if it is missing or has another rate.

        A new one allows only this worker's part of the rate, because a quota is for all workers together.
        """
        name = f"{key}:{limit.entity.pack()}"
        if name not in self._balances and len(self._balances) >= BALANCES_MAX:
            name = f"{key}:{limit.rate}"  # all further clients with this rate share one balance
        balance = self._balances.get(name)
        if balance is None or balance.rate != limit.rate:
            worker_count = self._worker_count
            other_demands = self._other_demands.get(name, ())
            part = compute_fair_part(limit.rate, own_demand=0.0, other_demands=other_demands, workers=worker_count)
            burst_s = BURST_S.get(key, DEFAULT_BURST_S)
            balance = Allowance(limit.rate, part, worker_count, burst_s, monotonic())
            self._balances[name] = balance
        return balance

    def _throttle(self, key: str, pause_s: float, ctx: Client) -> bool:
        """Ask the client to pause: increase `ctx.throttle_ms` to `pause_s`, count that in the metrics, and return True.

        The pause is cut to the maximum for this type of quota. If it is below `PAUSE_S_MIN`, do nothing and return
        False.
        """
        if pause_s < PAUSE_S_MIN:
            return False
        pause_s_max = SHORTER_PAUSE_S_MAX.get(key, PAUSE_S_MAX)
        pause_ms = math.ceil(min(pause_s, pause_s_max) * 1_000)
        if pause_ms > ctx.throttle_ms:
            added_s = (pause_ms - ctx.throttle_ms) / 1_000
            self.paused_s[key] = self.paused_s.get(key, 0.0) + added_s
            ctx.throttle_ms = pause_ms
        return True


class Timed[T](Awaitable[T]):
    """Awaits a handler, and measures how long it occupies the event loop. Its waiting does not count."""

    __slots__ = ("_awaitable", "seconds")

    def __init__(self, awaitable: Awaitable[T]) -> None:
        self._awaitable = awaitable
        self.seconds = 0.0

    def __await__(self) -> Generator[Any, Any, T]:
        """Run the awaitable step by step, as `await` does, and add the duration of each step to `seconds`."""
        generator = self._awaitable.__await__()
        resume = generator.send
        value_or_error = None
        while True:
            began_s = perf_counter()
            try:
                awaited_future = resume(value_or_error)
            except StopIteration as end:
                return cast("T", end.value)
            finally:
                self.seconds += perf_counter() - began_s
            try:
                value_or_error = yield awaited_future  # the event loop runs other tasks meanwhile
                resume = generator.send
            except BaseException as error:  # for example a cancellation, which the awaitable must receive
                value_or_error = error
                resume = generator.throw


def sum_batch_bytes(request: Any) -> int:
    """Return the size of all batches in a Produce request."""
    nbytes = 0
    for topic in request.topic_data:
        for partition in topic.partition_data:
            nbytes += len(partition.records or b"")
    return nbytes


def make_overdrawn_error(key: str = PRODUCER_BYTES) -> KafkaError:
    """Return the error for a client that has exceeded a quota so far that even the longest pause is not enough.

    Throttling alone would let clients evade a quota with many connections, because each connection may send one request
    before it must pause. The code is KAFKA_STORAGE_ERROR, because all clients retry after it.
    """
    return KafkaError(
        ErrorCode.KAFKA_STORAGE_ERROR,
        f"The clients that share the quota {key} have exceeded it by more than {PAUSE_S_MAX:.0f}"
        " seconds. Retry later, or increase the quota.",
    )
