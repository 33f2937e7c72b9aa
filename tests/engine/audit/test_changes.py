"""Every command that changes something leaves a note for the audit log of a worker, with the user's name."""

import asyncio
import contextlib
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import typer

from redbroker import Admin, TopicPartition
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.cli.application import build_application
from redbroker.engine.audit import changes
from redbroker.engine.audit.changes import UnloggedChanges
from redbroker.engine.keys import MetaKeys
from redbroker.engine.metadata.topics import Topics
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.scripts import Script
from redbroker.settings.config import Settings
from tests.cli.test_output import commands
from tests.support.command import command
from tests.support.failures import configured
from tests.support.notes import noted
from tests.support.servers import Server
from tests.support.transactions import TransactionalProducer

pytestmark = pytest.mark.slow


CHANGE_NOTHING = {
    "acl list", "cluster status", "console", "consume", "dev", "dlq list", "dlq show", "doctor", "group describe",
    "group list", "lag", "memory", "mirror status", "queue describe", "queue jobs", "queue list", "quota list", "size",
    "streams describe", "streams list", "tier check", "tier status", "topic describe", "topic list",
    "transaction describe", "transaction list", "user list", "version", "voter", "worker", "asyncapi", "trace",
    "services", "check", "group wait", "topic delayed",
    "outbox discard", "outbox list", "outbox move", "outbox retry",  # they change only the database of a service
}  # fmt: skip
IN_OTHER_TESTS = {
    "run",  # test_apps_leave_notes_too
    "acl add", "acl remove", "quota remove", "quota set", "user create", "user delete",  # tests/broker/test_audit.py
    "dlq dismiss",  # tests/cli/test_dlq_dismiss.py
    "dlq retry",  # tests/system/test_dlq_retry.py
    "group forget-topic",  # tests/console/pages/test_group_changes.py
    "group give-up",  # tests/admin/test_giving_up_outcome.py
    "group try-now",  # tests/admin/test_key_requests.py
    "group rerun",  # tests/admin/dead_letters/test_reruns.py
    "group resend-skipped",  # tests/admin/skipped_events/test_resending.py
    "topic erase",  # tests/cli/test_erase.py
    "cluster delete-prefix",  # it leaves no note, because it deletes the audit log, too
    "queue delete", "queue empty",  # tests/admin/test_effects.py
    "queue pause", "queue resume", "queue run",  # tests/features/jobs/admin/test_queues.py
    "cluster pause-failover", "cluster resume-failover",  # tests/features/quorum/test_failover_pause.py
    "cluster add-copy", "cluster add-voter", "cluster adopt", "cluster copies-min", "cluster elect", "cluster init",
    "cluster lead", "cluster remove-copy", "cluster remove-voter", "dlq resend", "mirror finish", "mirror return",
    "mirror run", "queue cancel", "queue redrive", "streams delete", "streams reset", "tier claim", "tier recover",
    "transaction settle",
}  # fmt: skip
CHANGES = {
    "topic create orders -p 1": ["create topic orders 1"],
    "topic add-partitions orders --to 2": ["add partitions orders 2"],
    "topic config orders --set retention.ms=1d": ["change configs orders retention.ms=86400000 "],
    "topic copy orders again": ["create topic again 2"],
    "topic trim orders --before end --partition 0 --yes": ["delete messages orders orders:0=0 0"],
    "produce new --file LINES": ["create topic new 4"],
    "config --set log.retention.ms=2d": ["change configs log.retention.ms=172800000 "],
    "cluster config --set num_partitions=3": ["change configs num.partitions=3 "],
    "group seek billing --topic orders --to start --yes": ["move offsets billing 2 orders:0=0 orders:1=0"],
    "group rename billing bills --yes": [
        "move offsets bills 2 orders:0=0 orders:1=0",
        "store rename billing bills",
        "rename group billing bills",
    ],
    "group delete billing --yes": ["delete group billing"],
    "transaction abort shop --yes": ["abort transaction shop"],
    "topic delete orders --yes": ["delete topic orders"],
    "bench -n 1000 -p 1": ["create topic BENCH 1", "delete topic BENCH"],
}


def test_every_command_that_changes_something_leaves_a_note(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    (tmp_path / "lines").write_text("one\n")

    async def begin() -> None:
        async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
            producer = TransactionalProducer(engine)
            await producer.begin()
            await producer.write(await engine.topics.create("ledger", 1))

    asyncio.run(begin())
    for line, expected in CHANGES.items():
        result = command(*line.replace("LINES", str(tmp_path / "lines")).split())
        assert result.code == 0, result.err
        notes = [re.sub("redbroker-bench[-0-9]+", "BENCH", each) for each in noted(valkey)]
        assert notes == expected, line


def test_every_command_is_known_here() -> None:
    names = {
        " ".join(words)
        for words, found in commands(typer.main.get_command(build_application([])), [])
        if not hasattr(found, "commands")
    }
    tested = {name for name in names if any(f"{line} ".startswith(f"{name} ") for line in CHANGES)}
    assert names == CHANGE_NOTHING | IN_OTHER_TESTS | tested


def test_apps_leave_notes_too(valkey: Server) -> None:
    async def work() -> None:
        async with Admin(valkey.unix_url) as admin:
            await admin.create_topic("orders", 1)
            await admin.create_topic("orders", 1, if_not_exists=True)
            await admin.seek("billing", {TopicPartition("orders", 0): "end"})
            await admin.trim({TopicPartition("orders", 0): "end"})
            await admin.delete_group("billing")
            await admin.delete_topic("orders")

    asyncio.run(work())
    assert noted(valkey) == [
        "create topic orders 1",
        "move offsets billing 1 orders:0=0",
        "delete messages orders orders:0=0 0",
        "delete group billing",
        "delete topic orders",
    ]


def test_a_topic_has_its_note_although_the_app_is_interrupted(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LOGNAME", os.fsdecode(b"caf\xe9"))  # not UTF-8

    async def interrupt(*_: object, **__: object) -> None:
        raise asyncio.CancelledError

    async def work() -> None:
        async with Admin(valkey.unix_url) as admin:
            await admin.create_topic("ledger", 1)
            await admin.seek("billing", {TopicPartition("ledger", 0): "end"})
            monkeypatch.setattr(Topics, "_open_logs", interrupt)
            with contextlib.suppress(asyncio.CancelledError):
                await admin.create_topic("orders", 1)

    asyncio.run(work())
    assert noted(valkey) == ["create topic ledger 1", "move offsets billing 1 ledger:0=0", "create topic orders 1"]


def test_a_change_whose_reply_is_lost_has_a_note(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    orders = TopicPartition("orders", 0)

    def losing(run: Callable[..., Any]) -> Callable[..., Any]:
        async def lost(storage: Any, called: Script, *words: Any, **options: Any) -> Any:
            result = await run(storage, called, *words, **options)
            if called.name in ("trim", "commit_offsets", "delete_group"):
                raise KafkaError(ErrorCode.NOT_LEADER_OR_FOLLOWER, "no reply")
            return result

        return lambda *words, **options: asyncio.ensure_future(lost(*words, **options))

    async def work() -> None:
        async with Admin(valkey.unix_url) as admin:
            await admin.create_topic("orders", 1)
            await admin.seek("billing", {orders: "end"})
            for name in ("run", "run_acked"):
                monkeypatch.setattr(RedisStorage, name, losing(getattr(RedisStorage, name)))
            for change in (
                admin.trim({orders: "end"}),
                admin.seek("billing", {orders: 0}),
                admin.delete_group("billing"),
            ):
                with pytest.raises(KafkaError, match="no reply"):
                    await change

    asyncio.run(work())
    assert noted(valkey)[2:] == [
        "delete messages orders orders:0 no reply",
        "move offsets billing 1 orders:0=0 no reply",
        "delete group billing no reply",
    ]


def test_notes_that_a_killed_worker_has_taken_are_not_lost(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    async def work() -> None:
        async with open_engine(Settings(storage_url=valkey.unix_url)) as engine:
            engine.changes.author = "root@ops-1"
            await engine.changes.record("delete topic", topic="orders")
            killed, other = (UnloggedChanges(engine.storage, MetaKeys("rb")) for _ in range(2))
            [note] = await killed.take()
            assert not await other.take()
            killed._call_number -= 1  # the reply was lost
            assert await killed.take() == [note]
            monkeypatch.setattr(changes, "TAKEN_TIMEOUT_MS", -1)
            assert await other.take() == [note]
            monkeypatch.undo()
            assert not await killed.take() + await other.take() + await killed.take()

    asyncio.run(work())


def test_a_full_redis_accepts_what_ends_this(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.unix_url)
    assert command("topic", "create", "orders").code == 0
    with configured(valkey, "maxmemory", "1"):
        for line in ("quota set --user bob --produce 1", "config --set log.retention.ms=1h"):
            result = command(*line.split())
            assert result.code == 0, result.err
        assert command("group", "seek", "billing", "--topic", "orders", "--to", "start", "--yes").code == 1
    assert noted(valkey)[1:] == ["change configs log.retention.ms=3600000 "]
