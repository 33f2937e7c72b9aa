"""The pace of jobs, with a heap in place of the queue. The referee is the list of calls."""

import heapq
from collections.abc import Iterable

import pytest

from redbroker.features.jobs.app.outages.outage_pace import (
    ABSENT_S_MAX,
    MISSED_OFFERS_MAX,
    OFFERS_PER_S,
    WAITS_MAX,
    JobName,
    OutagePace,
)


class Queue:
    """Offers each job when it is due. Those in `good` succeed."""

    def __init__(self) -> None:
        self.pace = OutagePace(on_forget=lambda key: None)
        self.now_s = 0.0
        self.good = set[int]()
        self.calls = list[int]()
        self.offer_count = 0
        self._jobs = list[tuple[float, JobName]]()

    def send(self, numbers: Iterable[int], key: bytes = b"", *, is_good: bool = False) -> None:
        for number in numbers:
            job = JobName(timestamp_ms=number, offset=number, partition=0, topic="work", key=("", key) if key else ())
            heapq.heappush(self._jobs, (self.now_s, job))
            if is_good:
                self.good.add(number)

    def run(self, seconds: float) -> None:
        self.now_s += seconds
        while self._jobs and self._jobs[0][0] <= self.now_s:
            now_s, job = heapq.heappop(self._jobs)
            self.offer_count += 1
            delay_s = self.pace.admit(job, now_s)
            if delay_s is None:
                self.calls.append(job.offset)
                if job.offset in self.good:
                    self.good.remove(job.offset)
                    self.pace.note_answer(job)
                    continue
                delay_s = self.pace.note_failure(job, self.pace.find_key(job), now_s)
            heapq.heappush(self._jobs, (now_s + delay_s, job))


@pytest.mark.slow
@pytest.mark.parametrize("key", [b"gone", b""])
def test_a_long_line_costs_few_calls_and_bounded_offers_and_good_jobs_pass_it(key: bytes) -> None:
    queue = Queue()
    queue.send(range(20_000), key)
    queue.run(10)
    queue.offer_count = 0
    queue.run(10)
    assert len(queue.calls) < 160
    assert queue.offer_count < 10 * 2 * OFFERS_PER_S, "an untried job can come twice, once among the newest"
    queue.send(range(20_000, 20_050), is_good=True)
    queue.run(7)
    assert not queue.good
    queue.send(range(20_050, 21_000), is_good=True)
    queue.run(0)
    assert not queue.good, "the failures of the backlog hold up no later job"


def test_good_jobs_between_bad_ones_are_found() -> None:
    queue = Queue()
    queue.good.update(range(150, 200))
    queue.send(range(350))
    queue.run(20)
    assert not queue.good


@pytest.mark.slow
def test_many_good_jobs_at_the_end_of_a_backlog_all_run() -> None:
    queue = Queue()
    queue.send(range(5_000))
    queue.send(range(5_000, 6_000), is_good=True)
    queue.run(60)
    assert not queue.good


@pytest.mark.parametrize("key", [b"shop", b""])
@pytest.mark.parametrize("number", [0, 2, 9])
def test_each_waiting_job_is_tried_again(key: bytes, number: int) -> None:
    queue = Queue()
    queue.send(range(10), key)
    queue.run(60)
    queue.good.add(number)
    queue.run(60)
    assert not queue.good


def test_memory_is_bounded_and_jobs_that_do_not_come_back_are_forgotten() -> None:
    queue = Queue()
    queue.good.update(range(0, 2 * WAITS_MAX, 10))
    queue.send(range(2 * WAITS_MAX))
    queue.run(0)
    assert not queue.good
    assert len(queue.pace.waits) == WAITS_MAX
    queue.pace.check_absent(600 + ABSENT_S_MAX)
    assert not queue.pace.waits


def test_an_absent_job_is_forgotten_only_after_others_have_come_in_its_place() -> None:
    queue = Queue()
    queue.send([0])
    queue.run(0)
    assert len(queue.pace.check_absent(600)) == 1
    assert queue.pace.waits
    other = JobName(timestamp_ms=1, offset=1, partition=0, topic="work", key=())
    for _ in range(4 * MISSED_OFFERS_MAX):
        queue.pace.note_offer(other, slot_count=4)
    assert queue.pace.check_absent(600) == []
    assert not queue.pace.waits
