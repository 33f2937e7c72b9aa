"""The stored audit log has a strict size, has no line twice, and says what it has dropped."""

import random
from collections.abc import AsyncIterator

import pytest

from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.audit import stored_audit
from redbroker.engine.audit.stored_audit import BYTES_MAX, DROPPED, Line, Part, estimate_memory
from redbroker.engine.keys import SecurityKeys
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.settings.config import Settings
from tests.support.failures import configured, paused
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.storages import impatient
from tests.support.unreliable import Unreliable

pytestmark = pytest.mark.slow


KEYS = SecurityKeys("rb")


@pytest.fixture
async def engine(valkey: Server) -> AsyncIterator[Engine]:
    async with open_engine(Settings(storage_url=valkey.url)) as opened:
        yield opened


def line(number: int, size: int = 0) -> Line:
    """A line with about so many more bytes."""
    fill = {f"{at}": "x" * min(500, size - at) for at in range(0, size, 500)}
    return Line(number, 1, {"event": "denied", **fill})


async def numbers(engine: Engine, part: Part) -> list[int]:
    return [each.time_ms for each in (await engine.stored_audit.read(part))[0]]


@pytest.fixture(params=["valkey", *in_long("redis7")])
def server(request: pytest.FixtureRequest) -> Server:
    """They have different allocators."""
    found: Server = request.getfixturevalue(request.param)
    return found


async def test_a_part_never_needs_more_memory_than_its_limit(server: Server) -> None:
    """Lines of a little more than 2 KiB need most."""
    async with open_engine(Settings(storage_url=server.url)) as engine:
        for size in (0, 150, 1_300, 1_960, 2_000, 2_500, 4_100):
            server.command("DEL", KEYS.audit_logins, KEYS.audit_clients)
            await flood(engine, server, size)


async def flood(engine: Engine, server: Server, size: int) -> None:
    """Store twice as many lines of this size as a part has room for."""
    stored = engine.stored_audit
    limit = BYTES_MAX[Part.LOGINS]
    stored.add(Part.CLIENTS, line(7))
    count = 2 * limit // estimate_memory(line(10_000, size).pack())
    for number in range(10_000, 10_000 + count):
        stored.add(Part.LOGINS, line(number, size))
        if number % 20 == 0:
            assert await stored.send()
    assert await stored.send()
    assert limit / 4 < server.command("MEMORY", "USAGE", KEYS.audit_logins, "SAMPLES", 0) <= limit
    lines, removed = await stored.read(Part.LOGINS)
    assert removed
    assert [each.time_ms for each in lines] == list(range(10_000 + count - count // 2, 10_000 + count))
    assert await stored.read(Part.CLIENTS) == ([line(7)], False), "a flood replaces no change"


async def test_all_parts_and_writers_need_less_than_5_mib(engine: Engine, valkey: Server) -> None:
    for _ in range(stored_audit.WRITERS_MAX + 5):
        writer = stored_audit.StoredAudit(engine.storage, KEYS)
        writer.add(Part.SECURITY, line(1))
        assert await writer.send()
    assert valkey.command("ZCARD", KEYS.audit_writers) == stored_audit.WRITERS_MAX
    assert sum(BYTES_MAX.values()) + valkey.command("MEMORY", "USAGE", KEYS.audit_writers, "SAMPLES", 0) < 5 << 20


def test_the_largest_line_is_far_smaller_than_each_part() -> None:
    huge = Line(1, 1, {chr(1 + number) + "\0" * 1_000: "\0" * 10_000 for number in range(100)})
    assert estimate_memory(huge.pack()) < min(BYTES_MAX.values()) / 3


async def test_lost_replies_and_repeated_scripts_double_no_line(engine: Engine) -> None:
    stored = engine.stored_audit
    faults = Unreliable(engine, random.Random(1), 0.7)
    failures = 0
    for number in range(60):
        stored.add(Part.CLIENTS, line(number))
        failures += not await stored.send()
    await faults.close()
    assert await stored.send()
    assert failures > 10
    assert await numbers(engine, Part.CLIENTS) == list(range(60))


async def test_lines_wait_while_redis_hangs(valkey: Server) -> None:
    """Redis runs the first attempt when it continues."""
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        stored = engine.stored_audit
        stored.add(Part.CLIENTS, line(0))
        while not await stored.send():
            pass
        with paused(valkey), impatient(engine.storage, 300):
            stored.add(Part.CLIENTS, line(1))
            assert not await stored.send()
            stored.add(Part.CLIENTS, line(2))
        while not await stored.send():
            pass
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        assert await numbers(engine, Part.CLIENTS) == [0, 1, 2]


async def test_a_full_redis_stores_changes_and_the_rest_waits_or_is_counted(
    engine: Engine, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    stored = engine.stored_audit
    with configured(valkey, "maxmemory", "1"):
        for number in range(3_000):
            stored.add(Part.LOGINS, line(number, 200))
            if number % 500 == 0:
                stored.add(Part.CLIENTS, line(number))
                assert not await stored.send()
        assert len(await numbers(engine, Part.CLIENTS)) == 6
        assert not await numbers(engine, Part.LOGINS)
        waited = stored.waiting_count
        assert waited < 1_000
    assert await stored.send()
    lines, _ = await stored.read(Part.LOGINS)
    assert (lines[-1].fields, lines[-1].repeats) == ({"event": DROPPED}, 3_000 - waited)
    assert lines[-2].time_ms == 2_999
    assert caplog.text.count("The audit log cannot be stored") == 1


async def test_the_user_of_workers_has_all_permissions_and_that_of_apps_has_none(valkey: Server) -> None:
    valkey.command("ACL", "SETUSER", "audited", ">secret", *format_acl_rules("rb", worker=False).split())
    try:
        async with open_engine(Settings(storage_url=valkey.url.replace("//", "//audited:secret@"))) as engine:
            engine.stored_audit.add(Part.CLIENTS, line(1))
            assert not await engine.stored_audit.send()
            for part in Part:
                with pytest.raises(KafkaError, match="may not use a key"):
                    await engine.stored_audit.read(part)
            valkey.command("ACL", "SETUSER", "audited", *format_acl_rules("rb", worker=True).split())
            assert await engine.stored_audit.send()
            assert await numbers(engine, Part.CLIENTS) == [1]
    finally:
        valkey.command("ACL", "DELUSER", "audited")


async def test_what_a_later_version_adds_is_read_and_damaged_lines_are_not(engine: Engine, valkey: Server) -> None:
    for number, packed in enumerate((b"\xff", b"7", b"[1, 1, 1]", b'[5, 2, {"a": 1}, "later"]'), 1):
        valkey.command("XADD", KEYS.audit_denied, f"{number}-0", "bytes", 1, "line", packed, "later", "")
    assert await engine.stored_audit.read(Part.DENIED) == ([Line(5, 2, {"a": "1"})], False)
