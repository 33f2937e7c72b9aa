"""`redbroker group forget-topic`, over Redis and through the Kafka port."""

import re
from collections.abc import Iterator

import pytest

from redbroker.engine.rules import topic_readers
from tests.cli.test_group import at
from tests.engine.groups.test_due import RETRIES, fill, leave_orders
from tests.engine.groups.test_lag import write
from tests.support.servers import Server
from tests.support.teams import Commands
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


@pytest.fixture(params=["redis", pytest.param("port", marks=pytest.mark.slow)])
def commands(request: pytest.FixtureRequest, valkey: Server) -> Iterator[Commands]:
    if request.param == "redis":
        yield Commands(after=("--storage", valkey.url))
        return
    with WorkerProcess(valkey.url) as worker:
        yield Commands(after=("--bootstrap-server", f"127.0.0.1:{worker.wait_ready()}"))


def test_a_running_group_forgets_one_topic(valkey: Server, commands: Commands, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(topic_readers, "SETTLE_MS", -1_000)
    over_redis = Commands(after=("--storage", valkey.url))
    at(valkey, lambda worker: fill(worker.engine))
    at(valkey, lambda worker: leave_orders(worker.engine))
    at(valkey, lambda worker: write(worker.engine, RETRIES, 0, 1))
    assert "3 not due in orders: the group no longer reads" in over_redis.out("group describe search")
    [advice] = re.findall("fix: redbroker (.*)", over_redis.out("lag"))

    assert re.search("still reads|subscribed", commands.error("group forget-topic search payments --yes"), re.I)
    assert "no group" in commands.error("group forget-topic serch orders --yes")
    assert "ordrs" in commands.error("group forget-topic search ordrs --yes")
    assert "--yes" in commands.error(advice)
    assert "1 unfinished retry record" in commands(advice, "--dry-run").err
    assert len(commands.json("lag")) == 3

    assert [row["forgotten"] for row in commands.json(advice, "--yes")] == ["orders", RETRIES]
    assert [row["topic"] for row in commands.json("lag")] == ["payments"]
    assert over_redis.json("services")["problems"] == []
    assert "has no offsets in orders" in commands.error(advice, "--yes")
