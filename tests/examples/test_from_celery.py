"""The script moves what a real Celery has put into a real Redis."""

import os
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from celery import Celery
from redis import Redis

from examples import from_celery
from redbroker import RedBroker
from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow


TASK = "shop.tasks.welcome"
START = datetime.now(UTC).replace(microsecond=0)
WORKER = """
import sys, time
from celery import Celery

celery = Celery(broker=sys.argv[1])

@celery.task(name="shop.tasks.welcome", acks_late=True)
def welcome(address):
    open(sys.argv[2], "w").close()
    time.sleep(100)

celery.worker_main(["worker", "-P", "threads", "-c", "1", "--prefetch-multiplier", "2", "--without-mingle"])
"""


@pytest.fixture
def celery(valkey: Server) -> Iterator[Celery]:
    with Celery(broker=valkey.url, set_as_current=False) as celery:
        yield celery


@pytest.fixture
def redis(valkey: Server) -> Iterator[Redis]:
    with Redis.from_url(valkey.url) as redis:
        yield redis


class Shop:
    """The new service."""

    def __init__(self) -> None:
        self.app = RedBroker()
        self.ran = []

        @self.app.queue("mails").function
        def welcome(address: str, since: datetime | None = None, credit: Decimal | None = None) -> None:
            self.ran.append(address if since is None else (address, since, credit))

        self.functions = {TASK: welcome}


def test_jobs_that_wait_and_those_of_a_killed_worker_run_once_and_at_their_time(
    valkey: Server, celery: Celery, redis: Redis, tmp_path: Path
) -> None:
    celery.send_task(TASK, ["with eta"], eta=START + timedelta(hours=2))
    celery.send_task(TASK, ["running"])
    command = [sys.executable, "-c", WORKER, valkey.url, tmp_path / "runs"]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as worker:
        try:
            wait_until((tmp_path / "runs").exists, 60)
        finally:
            worker.kill()
    assert (redis.hlen("unacked"), redis.llen("celery")) == (2, 0)
    wait_until(lambda: valkey.info("blocked_clients") == "0")
    celery.send_task(TASK, ["first"])
    celery.send_task(TASK, ["typed"], {"since": START, "credit": Decimal("1.10")})
    celery.send_task(TASK, ["low"], priority=9)
    celery.send_task(TASK, ["other queue"], queue="mails", eta=START + timedelta(hours=1))

    shop = Shop()
    with shop.app.test(start=START) as t:
        assert from_celery.move(redis, ["celery", "mails"], shop.functions) == {f"moved: {TASK}": 6}
        t.advance(3599)
        assert Counter(shop.ran) == Counter(["running", "first", ("typed", START, Decimal("1.10")), "low"])
        t.advance(3600)
        assert shop.ran[4:] == ["other queue"]
        t.advance(1)
        assert shop.ran[5:] == ["with eta"]
    assert not [key for key in redis.scan_iter() if not key.startswith(b"_kombu")]


@pytest.mark.parametrize("step", ["lindex", "lrem", "pipeline"])
def test_a_script_that_was_stopped_and_runs_again_stores_each_job_once(celery: Celery, redis: Redis, step: str) -> None:
    class Stopped(Redis):
        calls = 0

    def stop_at_the_second_call(self: Stopped, *arguments: Any) -> Any:
        self.calls += 1
        if self.calls == 2:
            raise KeyboardInterrupt
        return getattr(Redis, step)(self, *arguments)

    setattr(Stopped, step, stop_at_the_second_call)
    for number in range(6):
        celery.send_task(TASK, [str(number)], countdown=60 * (number % 2) or None)
    shop = Shop()
    with shop.app.test(start=START) as t, celery.connection_for_read() as connection:
        for _ in range(3):
            connection.default_channel.basic_get("celery")  # unacknowledged
        with pytest.raises(KeyboardInterrupt):
            from_celery.move(Stopped(connection_pool=redis.connection_pool), ["celery"], shop.functions)
        assert 0 < len(t.jobs(shop.functions[TASK])) < 6
        from_celery.move(redis, ["celery"], shop.functions)
        t.advance(3600)
    assert sorted(shop.ran) == list("012345")


def test_what_cannot_be_moved_stays_and_is_named(celery: Celery, redis: Redis) -> None:
    celery.send_task("shop.tasks.unknown")
    celery.send_task(TASK, ["pickled"], serializer="pickle")
    celery.send_task(TASK, ["chained"], link=celery.signature(TASK, ["next"]))
    celery.send_task(TASK, [], {"adress": "misspelt"})
    redis.lpush("celery", "no task")
    staying = redis.lrange("celery", 0, -1)
    celery.send_task(TASK, ["too late"], expires=START - timedelta(hours=1))
    celery.send_task(TASK, ["ann"])
    celery.send_task(TASK, ["runs elsewhere"], queue="reports")
    shop = Shop()
    with shop.app.test() as t, celery.connection_for_read() as connection:
        connection.default_channel.basic_get("reports")
        outcomes = "\n".join(from_celery.move(redis, ["celery"], shop.functions))
        assert redis.hlen("unacked") == 1
        t.settle()
    assert (shop.ran, redis.lrange("celery", 0, -1)) == (["ann"], staying)
    for reason in ("has no shop.tasks.unknown", "not plain JSON", "callback", "'address'", "expired", "of reports"):
        assert reason in outcomes


def test_the_code_of_the_command_says_whether_jobs_stay(valkey: Server, celery: Celery) -> None:
    celery.send_task(TASK, ["ann"], {"language": "de"})
    celery.send_task("shop.tasks.unknown")
    done = subprocess.run(
        [sys.executable, "-m", "examples.from_celery", valkey.url],
        cwd=ROOT,
        capture_output=True,
        text=True,
        env={**os.environ, "REDBROKER_STORAGE_URL": valkey.url},
        timeout=60,
    )
    assert (done.returncode, done.stdout) == (1, f"1 moved: {TASK}\n1 stays: FUNCTIONS has no shop.tasks.unknown\n")
    assert valkey.command("LLEN", "celery") == 1


def test_a_prefix_and_another_separator(valkey: Server, redis: Redis, monkeypatch: pytest.MonkeyPatch) -> None:
    options = {"global_keyprefix": "shop:", "sep": ":", "priority_steps": list(range(10))}
    with Celery(broker=valkey.url, set_as_current=False, broker_transport_options=options) as celery:
        celery.send_task(TASK, ["ann"], priority=5)
    monkeypatch.setattr(from_celery, "PREFIX", "shop:")
    monkeypatch.setattr(from_celery, "SEP", ":")
    shop = Shop()
    with shop.app.test():
        assert from_celery.move(redis, ["celery"], shop.functions) == {f"moved: {TASK}": 1}
