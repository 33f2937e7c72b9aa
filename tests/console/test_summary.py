"""The pages of a topic begin with its size, rate, retention and groups, as far as the user may see them."""

import re

import pytest

from redbroker import Connection, Producer
from redbroker.console.summary import describe_retention
from redbroker.engine.groups.offsets import Commit
from redbroker.security.acls import Operation, ResourceType
from tests.support.console import Site, allow, as_alice
from tests.support.servers import wait_until


@pytest.mark.slow
def test_a_user_sees_only_allowed_groups_and_configs(guarded: Site) -> None:
    async def fill(connection: Connection) -> None:
        await connection.engine.topics.create("orders", 2, {"retention.ms": "259200000"})
        async with Producer(connection) as producer:
            await producer.send("orders", b"x" * 5_000, partition=0)
        for group in ("billing", "secret"):
            await connection.engine.offsets.commit(group, [Commit("orders", 0, 1)])
        await allow(connection, "orders", ResourceType.TOPIC, Operation.READ)
        await allow(connection, "billing", ResourceType.GROUP, Operation.DESCRIBE)

    def text(path: str = "") -> str:
        return " ".join(re.sub("<[^>]+>", " ", as_alice(guarded, "GET", f"/topics/orders{path}").text).split())

    guarded.run(fill)
    head = r"orders size [\d.]+ \w*B in 2 partitions memory [\d.]+ KiB messages per second [\d.]+ newest .{1,12} ago "
    wait_until(lambda: re.search(head + "groups and their lag billing up to date Messages", text()))
    guarded.run(lambda connection: allow(connection, "orders", ResourceType.TOPIC, Operation.DESCRIBE_CONFIGS))
    wait_until(lambda: "retention 3 d groups" in text())
    for path in ("", "/partitions", "/keys", "/groups", "/types", "/configs"):
        assert re.search(head, text(path)), path
        assert "secret" not in text(path), path


def test_retention_names_only_limits_that_apply() -> None:
    for (policy, time_ms, nbytes), words in {
        ("delete", "5400000", "-1"): ["1 h 30 m"],
        ("delete", "-1", "1024"): ["1.0 KiB per partition"],
        ("delete", str(2**63 - 1), "-1"): ["no limit"],
        ("compact", "1000", "1024"): ["compacted"],
        ("compact,delete", "604800000", "-1"): ["7 d", "compacted"],
    }.items():
        assert (
            describe_retention({"cleanup.policy": policy, "retention.ms": time_ms, "retention.bytes": nbytes}) == words
        )


def test_a_very_short_retention_is_not_zero() -> None:
    assert describe_retention({"cleanup.policy": "delete", "retention.ms": "1", "retention.bytes": "-1"}) == ["1 ms"]
