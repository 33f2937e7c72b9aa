"""The start and `redbroker doctor` name what a Redis lacks, with advice that it allows. The rest is optional."""

import asyncio
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from redbroker import Consumer, KafkaError, Producer, RedBroker
from redbroker.admin.doctor.findings import examine
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import EXTENSIONS, open_engine
from redbroker.engine.redis.permissions import format_acl_rules
from redbroker.engine.storage import StorageError
from redbroker.settings.config import Settings
from tests.support.clusters import in_step
from tests.support.command import command
from tests.support.rewriting_proxy import error, proxy_to
from tests.support.servers import Server, started, wait_until

pytestmark = pytest.mark.slow


RULES = format_acl_rules("rb", worker=False).split()
COMMANDS = [rule[1:] for rule in RULES if rule[0] == "+"]
REMOVABLE = sorted({name.partition("|")[0].upper() for name in COMMANDS} - {"PING"})  # `Server` needs it
NEEDED_FOR_A_FIRST_RECORD = {"XADD", "SPUBLISH", "HLEN", "HRANDFIELD", "LTRIM", "RPUSH", "HDEL", "ZREMRANGEBYRANK"}


def sample(names: list[str], *fast: str) -> list[Any]:
    return [pytest.param(name, marks=() if name in fast else pytest.mark.long) for name in names]


async def store(url: str, partition: int | None = None, **settings: Any) -> None:
    async with Producer(url, **settings) as producer:
        await producer.send("orders", b"1", partition=partition)


async def read_first(url: str) -> bytes:
    async with asyncio.timeout(20), Consumer("orders", auto_offset_reset="earliest", storage=url) as consumer:
        return (await anext(aiter(consumer))).value


async def use_what_remains(url: str, *, missing: str) -> None:
    """Read the record of an existing topic if the missing command is for writes. Otherwise store records.

    The existing record must be in partition 0. A write runs more commands there, because it has a producer.
    """
    if missing in ("XADD", "SPUBLISH"):
        assert await read_first(url) == b"1"
        return
    async with Producer(url) as producer:
        for partition in (0, 1):
            await producer.send("orders", b"1", partition=partition)


async def workload(url: str) -> None:
    """A record, a group with a commit, and a job with a result."""
    async with asyncio.timeout(20):
        await store(url)
        async with Consumer(
            "orders", group_id="readers", auto_offset_reset="earliest", storage=url, group_initial_rebalance_delay_ms=0
        ) as consumer:
            assert (await anext(aiter(consumer))).value == b"1"
            await consumer.commit()
        app = RedBroker(url, group_initial_rebalance_delay_ms=0)

        @app.queue("numbers").function(result=True)
        async def double(number: int) -> int:
            return 2 * number

        async with app:
            assert await (await double.send(21)).result(timeout_s=10) == 42


async def refusal(url: str, **settings: Any) -> str:
    try:
        async with open_engine(Settings(storage_url=url, **settings)):
            return ""
    except StorageError as refused:
        return refused.message


@pytest.mark.parametrize("name", sample(COMMANDS, "info", "hget", "spublish", "script|load"))
async def test_without_one_right_the_start_names_it_or_all_works(
    redis7: Server, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    redis7.command("ACL", "SETUSER", "one-less", "reset", ">secret", *RULES, f"-{name}")
    url = f"redis://one-less:secret@{redis7.address}"
    await store(redis7.url, partition=0)
    changes = redis7.info("rdb_changes_since_last_save")
    try:
        if message := await refusal(url):
            assert f"+{name}." in message or f"'{name}'" in message
            assert "redbroker doctor --redis-acl" in message
            assert redis7.info("rdb_changes_since_last_save") == changes
        elif f"Redis does not run {name.upper()} " in caplog.text:
            assert not redis7.info("redis_version").startswith("7.0."), "Redis 7.0 refuses each of them"
            await use_what_remains(url, missing=name.upper())
        else:
            await workload(url)
    finally:
        redis7.command("ACL", "DELUSER", "one-less")


@pytest.mark.parametrize("name", sample([name for name in REMOVABLE if name != "SET"], "HGET", "XADD", "LPOP"))
async def test_a_removed_command_is_named_or_not_needed(name: str, caplog: pytest.LogCaptureFixture) -> None:
    with Server("--rename-command", name, "") as server:
        if message := await refusal(server.url):
            assert name in message
            assert "rename-command" in message
        elif f"Redis does not run {name} " in caplog.text:
            if name not in NEEDED_FOR_A_FIRST_RECORD:
                await store(server.url)
            _, found = await examine(Settings(storage_url=server.url), EXTENSIONS, ADMIN_EXTENSIONS)
            assert any(each.level == "risk" and f"run {name} " in each.sentence for each in found)
        else:
            await workload(server.url)


@pytest.mark.long
async def test_the_first_start_fails_without_set_and_names_the_fix(caplog: pytest.LogCaptureFixture) -> None:
    with Server("--rename-command", "SET", "") as server, pytest.raises(KafkaError, match="SET"):
        await refusal(server.url)
    assert "Redis does not run SET " in caplog.text
    assert "rename-command" in caplog.text


@pytest.mark.parametrize(
    "name", sample(["XADD", "XRANGE", "SPUBLISH", "HLEN", "SET", "HDEL", "LTRIM"], "XADD", "LTRIM")
)
async def test_an_existing_topic_is_used_as_far_as_the_remaining_commands_allow(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with Server() as complete:
        await store(complete.url, partition=0)
        complete.command("SAVE")
        shutil.copy(complete.directory / "dump.rdb", tmp_path)
    with Server("--dir", str(tmp_path), "--rename-command", name, "") as server:
        await use_what_remains(server.url, missing=name)
    assert caplog.text.count(f"Redis does not run {name} (") == 1


async def test_without_wait_only_writes_that_need_a_replica_fail(caplog: pytest.LogCaptureFixture) -> None:
    options = ("--rename-command", "WAIT", "")
    with Server(*options) as master, started([Server(*options, "--replicaof", f"127.0.0.1 {master.port}")]):
        wait_until(lambda: "state=online" in master.info("slave0"))
        await store(master.url, min_insync_replicas=1)
        assert caplog.text.count("writes with acks=all fail if they need a replica") == 1
        with pytest.raises(KafkaError, match="REQUEST_TIMED_OUT"):
            await store(master.url, delivery_timeout_ms=500)


async def test_a_proxy_may_reject_scripts_without_keys_or_with_flags(valkey: Server) -> None:
    keyless = []

    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if words[0] in (b"EVAL", b"EVALSHA") and words[2] == b"0":
            keyless.append(words)
        return error("ERR no flags") if words[0] == b"EVAL" and words[1].startswith(b"#!") else None

    async with proxy_to(valkey, rewrite) as proxy:
        await workload(proxy.url)
        _, found = await examine(Settings(storage_url=proxy.url), EXTENSIONS, ADMIN_EXTENSIONS)
    assert not keyless
    assert [each.level for each in found if "#!lua (Redis returned an error: ERR no flags)" in each.sentence] == [
        "note"
    ]


@pytest.mark.parametrize(
    ("word", "named", "refused"),
    [
        (b"EVAL", "EVAL", True),
        (b"EVALSHA", "EVALSHA", True),
        (b"WAIT", "WAIT", False),
        (b"SSUBSCRIBE", "SSUBSCRIBE", False),
        (b"'SPUBLISH'", "SPUBLISH in scripts", False),
        (b"struct.", "cjson and struct in scripts", True),
    ],
)
async def test_what_a_proxy_rejects_is_named_with_its_reply(
    valkey: Server, caplog: pytest.LogCaptureFixture, word: bytes, named: str, refused: bool
) -> None:
    def rewrite(words: list[bytes]) -> list[bytes] | None:
        in_script = not word.isalpha() and words[0] == b"EVAL" and word in words[1]
        return error("ERR not in your plan") if words[0] == word or in_script else None

    async with proxy_to(valkey, rewrite) as proxy:
        message = await refusal(proxy.url, replicas=1)
        assert bool(message) == refused
        assert f"does not run {named} (Redis returned an error: ERR not in your plan)" in (message or caplog.text)
        if word == b"WAIT":
            await workload(proxy.url)  # without replicas


@pytest.mark.parametrize(
    ("section", "field", "reason"),
    [
        (b"server", b"redis_version:6.2.6", "Redis 7.0 or any Valkey is needed"),
        (b"server", b"upstash_version:1.19.8\r\nredis_version:8.2.0", "Upstash. It is only eventually consistent"),
        (b"crdt", b"crdt_config_version:1", "an Active-Active database"),
    ],
)
async def test_an_unsuitable_service_is_refused_for_what_it_is(
    valkey: Server, section: bytes, field: bytes, reason: str
) -> None:
    def rewrite(words: list[bytes]) -> list[bytes] | None:
        if words == [b"INFO", section]:
            return [b"ECHO", field + b"\r\n"]
        return error("ERR unknown command") if words[0] in (b"EVAL", b"EVALSHA") else None

    async with proxy_to(valkey, rewrite) as proxy:
        assert reason in await refusal(proxy.url)


async def test_doctor_finds_permissions_that_end_at_the_metadata(valkey: Server) -> None:
    valkey.command("ACL", "SETUSER", "narrow", "on", ">secret", "+@all", "~rb:{meta}:*", "&rb:{meta}:*")
    try:
        _, found = await examine(
            Settings(storage_url=f"redis://narrow:secret@{valkey.address}"), EXTENSIONS, ADMIN_EXTENSIONS
        )
    finally:
        valkey.command("ACL", "DELUSER", "narrow")
    assert any("the keys of topics" in each.sentence and "--redis-acl" in each.fix for each in found)


def test_a_topic_is_described_without_memory_usage(valkey: Server) -> None:
    valkey.command("ACL", "SETUSER", "no-memory", "on", ">secret", "+@all", "~*", "&*", "-memory")
    storage = f"--storage=redis://no-memory:secret@{valkey.address}"
    try:
        command("topic", "create", "orders", storage)
        assert "MEMORY" in command("topic", "describe", "orders", storage).out
        assert "MEMORY" in command("topic", "list", "--sizes", storage).out
    finally:
        valkey.command("ACL", "DELUSER", "no-memory")


async def test_doctor_changes_no_data(valkey: Server) -> None:
    await store(valkey.url)
    before = valkey.info("rdb_changes_since_last_save")
    await examine(Settings(storage_url=valkey.url), EXTENSIONS, ADMIN_EXTENSIONS)
    assert valkey.info("rdb_changes_since_last_save") == before


async def test_without_config_the_advice_is_what_a_provider_allows(caplog: pytest.LogCaptureFixture) -> None:
    options = ("--rename-command", "CONFIG", "", "--maxmemory-policy", "volatile-lru")
    with Server(*options) as master:
        async with Producer(master.url, storage_disposable=False):
            assert re.search(r"appendonly is no: .* provider's console", caplog.text)
        with started([Server(*options, "--replicaof", f"127.0.0.1 {master.port}")]):
            in_step(master)
            async with Producer(master.url, storage_disposable=False):
                pass
            _, found = await examine(Settings(storage_url=master.url), EXTENSIONS, ADMIN_EXTENSIONS)
    assert not [each for each in found if "CONFIG SET" in str(each) or each.level == "risk"]
    assert any("provider's console" in each.fix for each in found if each.sentence == "maxmemory is not set")


async def test_a_proxy_that_only_reads_settings_gets_no_advice_to_set_them(valkey: Server) -> None:
    async with proxy_to(valkey, lambda words: error("ERR no") if words[:2] == [b"CONFIG", b"SET"] else None) as proxy:
        _, found = await examine(Settings(storage_url=proxy.url), EXTENSIONS, ADMIN_EXTENSIONS)
    assert found
    assert not [each for each in found if "CONFIG SET" in str(each)]


async def test_a_new_process_stores_its_first_record_with_five_round_trips(valkey: Server) -> None:
    await store(valkey.url)
    async with proxy_to(valkey, hold_s=0.1) as proxy, Producer(proxy.url) as producer:
        await producer.send("orders", b"2")
        assert proxy.round_trips == 5
