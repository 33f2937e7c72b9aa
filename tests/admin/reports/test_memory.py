"""What fills the memory. The referee is Redis: the sum of MEMORY USAGE … SAMPLES 0 over the keys."""

import asyncio
from typing import Any

import pytest

from redbroker import RedBroker, tumbling
from redbroker.admin.reports import memory
from redbroker.app.wiring.engine import open_engine
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.streams.admin.applications import load_application
from redbroker.features.streams.admin.overviews import OUTBOX, measure_stores
from redbroker.features.streams.storage import stored_state
from redbroker.settings.config import Settings
from tests.support.clusters import a_cluster
from tests.support.command import as_json, command, failure
from tests.support.servers import Server
from tests.support.streams import until_settled

SUM = """local sum = 0
for _, key in ipairs(redis.call('KEYS', ARGV[1])) do sum = sum + redis.call('MEMORY', 'USAGE', key, 'SAMPLES', 0) end
return sum"""


def real(server: Server, *patterns: str) -> int:
    return sum(server.command("EVAL", SUM, 0, pattern) for pattern in patterns)


async def test_stores_count_with_windows_timers_and_references(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    app = RedBroker(valkey.unix_url, application_id="shop")
    customers = app.table("customers", partitions=1)
    orders = app.table("orders", partitions=1)
    orders.join(customers, lambda order, customer: 1, on=lambda order: order["by"], name="named").to("named")
    app.stream("clicks", partitions=1).group_by_key().windowed_by(tumbling("1s", grace="1d")).count(store="seconds")
    async with app:
        await asyncio.gather(
            *(app.send("customers", {}, key=f"c{n}") for n in range(40)),
            *(app.send("orders", {"by": f"c{n % 40}"}, key=f"o{n}") for n in range(200)),
            *(app.send("clicks", 1, key=f"u{n}", timestamp_ms=10**12 + s * 1000) for s in range(30) for n in range(s)),
        )  # later windows are larger
        await until_settled(app)
        engine = app.connection.engine
        application = await load_application(engine, "shop")
        exact = {row["store"]: row for row in await measure_stores(engine, application)}
        monkeypatch.setattr(stored_state, "KEYS_MAX", 10)
        monkeypatch.setattr(stored_state, "PAGE_KEYS", 1)
        sampled = {row["store"]: row for row in await measure_stores(engine, application)}
        assert sum(row["memory_bytes"] for row in exact.values()) == pytest.approx(real(valkey, "rb:{s:*"), rel=0.02)
    assert not any(row["estimated"] for row in exact.values())
    assert (exact["seconds"]["keys"], exact["named"]["keys"], exact[OUTBOX]["keys"]) == (435, 200, None)
    for store, patterns in {"named": ["*:references:named:*"], "seconds": ["*:seconds", "*:seconds:*"]}.items():
        assert exact[store]["memory_bytes"] == real(valkey, *patterns)
        assert sampled[store]["memory_bytes"] == pytest.approx(real(valkey, *patterns), rel=0.1)
        assert sampled[store]["estimated"]


async def fill(url: str, results: int = 20) -> None:
    """Records, waiting and delayed jobs, and results of two queues."""
    app = RedBroker(url)
    app.topic("orders", key=str, value=str, partitions=2)
    mails = app.queue("mails", value=str)
    async with app.sending():
        await asyncio.gather(*(app.send("orders", "x" * 500, key=str(n)) for n in range(100)))
        await asyncio.gather(*(mails.send(f"{n}" * 999, delay="7d", unique=f"later {n}") for n in range(100)))
        await asyncio.gather(*(mails.send("now", unique=f"now {n}" * 20) for n in range(100)))
    async with open_engine(Settings(storage_url=url)) as engine:
        for queue, size in (("mails", 3_000), ("exports", 1_000)):
            await asyncio.gather(
                *(
                    engine.part(JobParts).results.register(f"{queue}{n}", queue, b"x" * size, 0, topic="")
                    for n in range(results)
                )
            )


def parts_of(url: str) -> tuple[dict[tuple[str, str | None], Any], str]:
    """The parts by kind and name, and the notes. The parts must add up, the largest first."""
    seen = as_json("memory", "--storage", url)
    sizes = [each["memory_bytes"] for each in seen["parts"]]
    assert sum(sizes) == seen["used_bytes"] and sizes == sorted(sizes, reverse=True) and sizes[-1] > 0
    return {(each["kind"], each["name"]): each for each in seen["parts"]}, " ".join(seen["notes"])


def test_the_parts_are_those_of_the_keys(valkey: Server) -> None:
    asyncio.run(fill(valkey.url))
    valkey.command("SET", b"cache:\xff", "x" * 50_000)
    valkey.command("HSET", "rb:{g:a}:b}:offsets", "orders:0", "x" * 900)
    valkey.command("HSET", "rb:{x:pay}:transaction", "value", "x" * 900)
    valkey.command("HSET", "rb:{mails:0}:shares", "other", "0 0")
    valkey.command("ZADD", "rb:{mails:0}:shares:other:held", 0, "x" * 900)
    parts, notes = parts_of(valkey.url)
    for key, patterns in {
        ("records", "orders"): ["rb:{orders:*"],
        ("delayed", "mails"): ["rb:{mails:*:delayed*"],
        ("results", "mails"): ["rb:{r:mails*"],
        ("results", "exports"): ["rb:{r:exports*"],
        ("groups", "a}:b"): ["rb:{g:a}*"],
        ("transactions", None): ["rb:{x:*"],
        ("other", None): ["cache:*"],
    }.items():
        assert parts[key]["memory_bytes"] == real(valkey, *patterns), key
        assert parts[key]["estimated"] == (key[0] == "other")
    in_keys = sum(each["memory_bytes"] for (kind, _), each in parts.items() if kind not in ("redis", "unknown"))
    assert (in_keys, notes) == (real(valkey, "*"), "")
    listed = {row["topic"]: row["memory"] for row in as_json("topic", "list", "--sizes", "--storage", valkey.url)}
    described = as_json("topic", "describe", "mails", "--storage", valkey.url)["partitions"]
    assert listed["mails"] == sum(row["memory"] for row in described) == real(valkey, "rb:{mails:*")
    text = " ".join(command("memory", "--storage", valkey.url).out.split())
    assert "delayed jobs mails 2" in text and "other keys ~" in text and "~ is an estimate" in text


@pytest.mark.slow
def test_of_many_keys_only_a_sample_is_read(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    url = valkey.url.removesuffix("/0") + "/3"
    asyncio.run(fill(url, results=0))
    many = """redis.call('SELECT', 3)
    for n = 1, 20000 do redis.call('HSET', 'rb:{r:' .. n .. '}:result', 'queue', 'mails', 'value', n) end
    for n = 1, 10000 do redis.call('SET', 'cache:' .. n, n) end"""
    valkey.command("EVAL", many, 0)
    monkeypatch.setattr(memory, "SCANNED_MAX", 2_000)
    valkey.command("CONFIG", "RESETSTAT")
    parts, notes = parts_of(url)
    stats = valkey.command("INFO", "commandstats").decode()
    # Each start also scans once, for keys of other programs.
    assert "cmdstat_scan:calls=9," in stats and int(stats.split("memory|usage:calls=")[1].split(",")[0]) < 2_300
    assert "come from a sample" in notes
    for key, pattern in {("results", "mails"): "rb:{r:*", ("other", None): "cache:*"}.items():
        expected = valkey.command("EVAL", f"redis.call('SELECT', 3) {SUM}", 0, pattern)
        assert parts[key]["memory_bytes"] == pytest.approx(expected, rel=0.1) and parts[key]["estimated"]
    assert not parts["delayed", "mails"]["estimated"]


def test_what_redis_refuses_is_named_and_has_no_number(valkey: Server) -> None:
    asyncio.run(fill(valkey.url))
    valkey.command("SET", "cache:1", "x")
    valkey.command("ACL", "SETUSER", "limited", ">secret", *format_acl_rules("rb", worker=True).split())
    url = valkey.url.replace("//", "//limited:secret@")
    try:
        parts, notes = parts_of(url)
        assert "Not measured: other keys" in notes and ("other", None) not in parts and ("results", "mails") in parts
        valkey.command("ACL", "SETUSER", "limited", "-scan")
        parts, notes = parts_of(url)
        assert "may not run SCAN" in notes and ("results", "mails") not in parts and ("delayed", "mails") in parts
        valkey.command("ACL", "SETUSER", "limited", "-memory|usage")
        assert "cannot be measured without MEMORY USAGE" in failure(1, "memory", "--storage", url)
        listed = command("topic", "list", "--sizes", "--format", "json", "--storage", url)
        assert {row["memory"] for row in listed.json} == {None} and "may not run MEMORY USAGE" in listed.err
    finally:
        valkey.command("ACL", "DELUSER", "limited")


@pytest.mark.long
def test_all_masters_of_a_cluster_count(monkeypatch: pytest.MonkeyPatch) -> None:
    with a_cluster(3, 0) as cluster:
        asyncio.run(fill(cluster.url, results=6_000))
        masters = cluster.nodes
        monkeypatch.setattr(memory, "SCANNED_MAX", 3_000)
        parts, _ = parts_of(cluster.url)
        for key, pattern in {("results", "mails"): "rb:{r:mails*", ("records", "orders"): "rb:{orders:*"}.items():
            names = [(each, name) for each in masters for name in each.command("KEYS", pattern)]
            expected = sum(each.command("MEMORY", "USAGE", name, "SAMPLES", 0) for each, name in names)
            assert parts[key]["memory_bytes"] == pytest.approx(expected, rel=0.15)


@pytest.mark.parametrize(("exact", "expected"), [(300, [300, 600, 100, 0]), (1_500, [450, 450, 100, 0])])
def test_estimates_never_exceed_what_redis_uses(exact: int, expected: list[int]) -> None:
    parts = [memory.Part("records", "orders", exact), memory.Part("results", "mails", 1_500, estimated=True)]
    fitted = memory._fit_to_used_memory(parts, used_bytes=1_000, overhead_bytes=100)
    assert [each.memory_bytes for each in fitted] == expected
