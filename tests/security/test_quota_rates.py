"""Simulated clients that send as fast as they may use exactly their quota, on one worker and on several."""

import heapq
import itertools
import math
import random
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.security.quota_rates import Allowance, compute_fair_part
from tests.support.repetitions import in_long, quick_examples

pytestmark = pytest.mark.slow


RATE = 1_000_000.0
EXCHANGE_S = 0.25
WARM_UP_S = 6.0


class Simulation:
    """Workers, and clients that send batches. `connections(now_s)` returns the number of clients of each worker."""

    def __init__(self, connections: Callable[[float], list[int]], batch: float, seed: int = 1) -> None:
        self.connections = connections
        self.batch = batch
        self.workers = len(connections(0.0))
        self.allowances: list[Allowance | None] = [None] * self.workers
        self.demands: dict[int, float] = {}
        self.sent: list[tuple[float, float]] = []
        self.random = random.Random(seed)

    def run(self, duration_s: float) -> None:
        """Simulate the time from 0 on."""
        order = itertools.count()
        events = [(self.random.random() * EXCHANGE_S, next(order), worker, -1) for worker in range(self.workers)]
        most = max(max(self.connections(float(second))) for second in range(int(duration_s)))
        events += [
            (self.random.random() / 100, next(order), worker, number)
            for worker in range(self.workers)
            for number in range(most)
        ]
        heapq.heapify(events)
        while events[0][0] < duration_s:
            now_s, _, worker, number = heapq.heappop(events)
            next_s = now_s + (self.exchange(worker, now_s) if number < 0 else self.send(worker, number, now_s))
            heapq.heappush(events, (next_s, next(order), worker, number))

    def part(self, worker: int, own: float) -> float:
        others = [demand for other, demand in self.demands.items() if other != worker]
        return compute_fair_part(RATE, own, others, self.workers)

    def exchange(self, worker: int, now_s: float) -> float:
        if allowance := self.allowances[worker]:
            self.demands[worker] = allowance.take_demand(now_s)
            allowance.set_part(self.part(worker, self.demands[worker]), self.workers, now_s)
        return EXCHANGE_S

    def send(self, worker: int, number: int, now_s: float) -> float:
        if number >= self.connections(now_s)[worker]:
            return 0.05
        allowance = self.allowances[worker]
        if allowance is None:
            allowance = self.allowances[worker] = Allowance(RATE, self.part(worker, 0.0), self.workers, 1.0, now_s)
        self.sent.append((now_s, self.batch))
        return 0.002 + allowance.use(self.batch, now_s)

    def share(self, from_s: float, to_s: float) -> float:
        """Return the used share of the quota in this time."""
        return sum(amount for at_s, amount in self.sent if from_s <= at_s < to_s) / RATE / (to_s - from_s)


@pytest.mark.parametrize("connections", [[1], [20], [1, 0, 0], [1, 1, 1], [10, 1, 1], [20, 20, 20]])
@pytest.mark.parametrize("batch", [16_000.0, 100_000.0])
def test_busy_clients_use_their_quota(connections: list[int], batch: float) -> None:
    simulation = Simulation(lambda now_s: connections, batch)
    simulation.run(WARM_UP_S + 20)
    assert simulation.share(WARM_UP_S, WARM_UP_S + 20) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize(("workers", "busy"), [(10, 1), (100, 5), *in_long((100, 1), (300, 1))])
@pytest.mark.parametrize("batch", [16_000.0, 1_000_000.0])
def test_few_clients_get_their_quota_among_many_workers(workers: int, busy: int, batch: float) -> None:
    """One batch is more than an even part. The worker must keep its demand while the client pauses."""
    connections = [1] * busy + [0] * (workers - busy)
    simulation = Simulation(lambda now_s: connections, batch)
    simulation.run(WARM_UP_S + 40)
    assert simulation.share(WARM_UP_S, WARM_UP_S + 40) == pytest.approx(1, abs=0.1)
    assert simulation.sent[busy][0] < 2, "the first pause is short"


@pytest.mark.parametrize("seed", range(5))
def test_the_quota_moves_with_the_load(seed: int) -> None:
    def moving(now_s: float) -> list[int]:
        return [[2, 0, 0], [0, 2, 0], [0, 1, 2]][int(now_s / 8) % 3]

    simulation = Simulation(moving, 50_000.0, seed)
    simulation.run(32)
    assert simulation.share(8, 32) == pytest.approx(1, abs=0.1)
    assert simulation.share(10, 16) == pytest.approx(1, abs=0.05), "two seconds after the load has moved"


def test_a_client_below_its_quota_never_pauses() -> None:
    allowance = Allowance(RATE, RATE, 1, 1.0, 0.0)
    assert not any(allowance.use(RATE / 20, second / 19) for second in range(1, 1_000))


def test_after_a_long_break_clients_may_use_the_quota_of_the_burst_only() -> None:
    allowance = Allowance(RATE, RATE, 1, 2.0, 0.0)
    assert allowance.use(5 * RATE, 1_000.0) == pytest.approx(3)


@quick_examples(20)
@given(st.lists(st.tuples(st.floats(0, 3), st.floats(0, 5 * RATE)), max_size=50))
def test_after_the_pause_the_average_is_at_most_the_quota(steps: list[tuple[float, float]]) -> None:
    allowance = Allowance(RATE, RATE, 1, 1.0, 0.0)
    now_s = 0.0
    used = 0.0
    for wait_s, amount in steps:
        now_s += wait_s
        used += amount
        now_s += allowance.use(amount, now_s)
        assert used <= RATE * (now_s + 1) * 1.000_001
        assert allowance.compute_pause_s(now_s) == pytest.approx(0, abs=1e-6)


demands = st.floats(0, 5 * RATE) | st.just(math.inf)


@quick_examples(20)
@given(st.lists(demands, min_size=1, max_size=9), st.integers(0, 3))
def test_the_parts_add_up_to_the_quota(demands: list[float], unused: int) -> None:
    workers = len(demands) + unused
    parts = [
        compute_fair_part(RATE, demand, demands[:index] + demands[index + 1 :], workers)
        for index, demand in enumerate(demands)
    ]
    assert sum(parts) <= RATE * 1.1
    for demand, part in zip(demands, parts, strict=True):
        assert part >= min(demand, RATE / workers) * 0.999, "each worker gets at least an even part, if it needs it"
    if math.inf in demands:
        assert sum(parts) >= RATE * 0.999
