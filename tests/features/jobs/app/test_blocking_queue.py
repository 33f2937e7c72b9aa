"""Queues in code without async."""

import pytest

from redbroker.app.app import RedBroker
from tests.support.command import command
from tests.support.programs import run_program
from tests.support.servers import Server
from tests.support.warm_python import WARM


async def test_a_worker_without_async_sends_other_jobs() -> None:
    app = RedBroker()
    seen = list[str]()
    emails = app.queue("emails", value=str)
    sums = app.queue("sums", value=int)

    @emails.worker
    def send(to: str) -> None:
        seen.append(to)

    @sums.worker
    def add(number: int) -> None:
        if number:
            emails.blocking.send(f"ann{number}")
            emails.blocking.send("eve", delay="1h", unique="one")
            assert emails.blocking.cancel("one")

    async with app.test() as t:
        await t.send("sums", 1)
        await t.settle()
        assert seen == ["ann1"]
        with pytest.raises(RuntimeError, match="Fix: `await` the call"):
            emails.blocking.send("bob")


PROGRAM = """
import os, sys, threading
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
numbers = app.queue("numbers", value=int)

@numbers.worker
def handle(number: int) -> int:
    raise SystemExit("only other processes run jobs")

threads = [threading.Thread(target=numbers.blocking.send, args=(number,)) for number in range(10)]
[each.start() for each in threads]
[each.join() for each in threads]
assert app.health()["queues"] == [], "the worker does not run here"
if os.fork() == 0:
    numbers.blocking.send(10)
    sys.exit()
assert os.wait()[1] == 0
numbers.blocking.send(11)
"""


@pytest.mark.slow
def test_a_program_sends_jobs_also_after_a_fork(valkey: Server) -> None:
    run_program(PROGRAM, valkey.url, python=WARM)
    assert sorted(map(int, command("consume", "numbers", "--storage", valkey.url).lines)) == [*range(12)]
