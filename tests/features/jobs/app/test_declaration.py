"""Several queues declare one function, and its sender chooses among them."""

import functools
import os
from typing import Any

import pytest

from redbroker import Job, RedBroker, Retry
from tests.support.servers import Server


@pytest.mark.slow
@pytest.mark.parametrize("is_stacked", [True, False])
async def test_a_job_has_the_defaults_of_its_queue_and_the_options_of_its_sender(is_stacked: bool) -> None:
    app = RedBroker()
    usual = app.queue("usual", priorities=True)
    urgent = app.queue("urgent")
    runs = []

    async def function(job: Job, event: int) -> None:
        runs.append((event, job.record.topic, job.key))
        raise ValueError

    inner = urgent.function(retry=Retry(attempts=2), result=True, name="other")(function)
    deliver = usual.function(retry=Retry(attempts=1), priority="low")(inner if is_stacked else function)
    async with app.test() as t:
        await deliver.options(queue=None).send(1)
        sent = await deliver.options(key="ann").options(queue="urgent").send(2)
        await deliver.options(queue=urgent).options(key="ben").send(3)
        await inner.options(queue=usual).send(4)
        await t.advance(60)
        assert (await sent.status()).state == "failed"
        assert await t.jobs(deliver) == [{"event": 1}, {"event": 4}]
        assert await t.jobs(deliver, queue="urgent") == [{"event": 2}, {"event": 3}]
        assert t.failures
    urgent_runs = [(2, "urgent", "ann")] * 2 + [(3, "urgent", "ben")] * 2
    assert sorted(runs) == [(1, "usual.low", None), *urgent_runs, (4, "usual.low", None)]


def test_a_queue_must_declare_the_function() -> None:
    app = RedBroker()
    urgent = app.queue("urgent")
    urgent.function(name="deliver")(lambda event: None)  # another function with this name

    @app.queue("usual").function
    def deliver(event: int) -> None: ...

    for queue in urgent, "urgent", "urgnet", 7:
        with pytest.raises(ValueError, match=r"does not declare deliver. Fix: choose from \['usual'\], or add"):
            deliver.options(queue=queue)
    urgent.function(name="deliver-2")(deliver)
    with app.test() as t:
        deliver.options(queue="urgent").blocking.send(1)
        assert t.jobs(deliver, queue=urgent) == [{"event": 1}]


async def test_only_one_queue_uses_child_processes(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    def with_session(function: Any) -> Any:
        return functools.wraps(function)(lambda *args, **kwargs: function(*args, session="db", **kwargs))

    @app.queue("large").function(result=True, own_process=True)
    @app.queue("small").function(result=True, supplied=["session"])
    @with_session
    def render(job: Job, session: str) -> int:
        return os.getpid()

    async with app:
        large = await render.send()
        small = await render.options(queue="small").send()
        assert await large.result(timeout_s=60) != os.getpid()
        assert await small.result(timeout_s=60) == os.getpid()
    assert render() == os.getpid()
