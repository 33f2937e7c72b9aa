"""`with app.test() as t`, in tests without async."""

import threading
import time
from collections.abc import Iterator

import pytest

from redbroker import RedBroker, Retry

pytestmark = pytest.mark.slow


def test_jobs_wait_for_the_test_and_plain_functions_run_in_its_thread() -> None:
    app = RedBroker()
    ran = []
    threads = set()
    jobs = app.queue("jobs", priorities=True)

    @app.around_process
    def hook() -> Iterator[None]:
        threads.add(threading.current_thread())
        yield
        ran.append("end")

    @jobs.function(result=True)
    def plain(number: int) -> int:
        threads.add(threading.current_thread())
        ran.append(number)
        not_plain.blocking.send(-number)
        return number

    @jobs.function
    async def not_plain(number: int) -> None:
        ran.append(number)

    with app.test() as t:
        first = plain.blocking.send(1)
        second = plain.blocking.send(2)
        _ = not_plain.blocking.send(3)
        time.sleep(0.1)  # jobs would have begun
        assert (ran, first.status().state, t.jobs(plain)) == ([], "waiting", [{"number": 1}, {"number": 2}])
        assert second.cancel()
        t.settle()
        assert (sorted(ran), first.result()) == ([-1, 1, 3], 1)
        plain.blocking.send(4)
    assert (ran[3:], threads) == (["end"], {threading.current_thread()})


def test_handlers_retries_and_dead_letters() -> None:
    app = RedBroker()
    inverses = app.topic("inverses", value=float)

    @app.topic("numbers", value=int).subscribe(group="math", retry=Retry(attempts=2, backoff_s=60))
    def invert(number: int) -> None:
        inverses.blocking.send(1 / number)

    before = set(threading.enumerate())
    for _ in range(2):  # each test begins empty
        with app.test() as t:
            t.send("numbers", 4, key=b"k")
            t.send("numbers", 0, key=b"k")
            assert (t.sent("inverses"), t.records("numbers")[1].offset, len(t.failures)) == ([0.25], 1, 1)
            t.advance(60)
            assert t.sent("math.dlq") == [b"0"]
    assert set(threading.enumerate()) <= before


def test_an_app_that_cannot_start_raises_and_leaves_no_thread() -> None:
    app = RedBroker()
    before = set(threading.enumerate())

    @app.around_process
    def hook() -> Iterator[None]:
        raise ConnectionError("no database")
        yield

    with pytest.raises(ConnectionError, match="no database"), app.test():
        pass
    assert set(threading.enumerate()) <= before


async def test_in_an_async_test_the_error_names_the_fix() -> None:
    with pytest.raises(RuntimeError, match="Fix: `async with app"), RedBroker().test():
        pass


def test_a_backlog_waits_until_its_block_ends() -> None:
    app = RedBroker()
    handled = []

    @app.topic("numbers", value=int, partitions=1).subscribe(group="math")
    def handle(number: int) -> None:
        handled.append((number, threading.current_thread()))

    @app.queue("jobs").function
    def work(number: int) -> None:
        handled.append((number, threading.current_thread()))

    with app.test() as t:
        with t.backlog():
            t.send("numbers", 1)
            work.blocking.send(2)
            t.settle()
            assert handled == []
        assert dict(handled) == {1: threading.current_thread(), 2: threading.current_thread()}
        with pytest.raises(KeyError), t.backlog():
            raise KeyError
        work.blocking.send(3)
        time.sleep(0.1)  # the job would have begun
        assert len(handled) == 2
        t.settle()
        assert len(handled) == 3
