"""`redbroker cluster delete-prefix`. The referee is the set of all keys of real servers, before and after."""

import asyncio
import contextlib
import itertools
from pathlib import Path
from typing import Any

import pytest

from redbroker import Admin, Producer, blocking
from redbroker.admin import prefixes
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.cli import delete_prefix
from redbroker.engine.redis.storage import RedisStorage
from redbroker.engine.slots import key_slot
from tests.support.clusters import Cluster
from tests.support.command import Result, command, failure
from tests.support.repetitions import in_long
from tests.support.servers import Server
from tests.support.tiered import copied_topic, tiered_engine
from tests.support.waiting import until
from tests.support.worker_process import WorkerProcess
from tests.system.stored.fixture import FIXTURES, a_folder, unpack
from tests.system.test_stored_data import load

pytestmark = pytest.mark.slow

RELEASES = sorted(FIXTURES.glob("*.tar.xz"))
DELETE = ("cluster", "delete-prefix")
TWINS = ("pr-12", "pr-1-a", "pr-1.", "pr", "PR-1", "rb")
FOREIGN_KEYS = (
    "pr-1",
    "pr-1:cache:7",
    "pr-1:x:{meta}:topics",
    "pr-1:{orders:0}:items",
    "pr-1:{orders:00}:log",
    "pr-1:{orders:77}:log",
    "pr-1:{user:1}:state",
    "pr-1:{s:session}:data",
    "pr-1-security:tokens",
    "app:pr-1:{meta}:topics",
)


def list_keys(*servers: Server) -> set[bytes]:
    return {key for server in servers for key in server.command("KEYS", "*")}


def wait_for_listeners(server: Server, count: int) -> None:
    asyncio.run(until(lambda: server.command("PUBSUB", "SHARDNUMSUB", "pr-1:{meta}:changes")[1] == count))


async def fill(url: str, prefix: str) -> None:
    """Store a topic with records, and what a deleted topic leaves."""
    async with Admin(url, key_prefix=prefix) as admin, Producer(url, key_prefix=prefix) as producer:
        for topic in ("orders", "gone"):
            await admin.create_topic(topic, partitions=4)
            for partition in range(4):
                await producer.send(topic, b"value", partition=partition)
        await admin.delete_topic("gone")


@pytest.mark.parametrize("archive", [*in_long(*RELEASES[:-1]), RELEASES[-1]], ids=lambda path: path.name[:10])
def test_no_key_of_any_feature_is_left(storage: Server, archive: Path) -> None:
    with a_folder() as folder:
        unpack(archive, folder)
        load(folder, storage)
    assert command(*DELETE, "rb", "--yes").code == 0
    assert list_keys(storage) == set()


def test_other_prefixes_and_programs_keep_their_keys_in_a_redis_cluster(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(prefixes, "PAGE_KEYS", 5)
    masters = cluster.nodes[: cluster.masters_count]
    for prefix in TWINS:
        asyncio.run(fill(cluster.url, prefix))
    for key in FOREIGN_KEYS:
        cluster.master_of(key_slot(key.encode())).command("SET", key, "value")
    cluster.master_of(key_slot(b"user:2")).command("HSET", "pr-1:{user:2}:state", "created", "today")
    before = list_keys(*masters)
    asyncio.run(fill(cluster.url, "pr-1"))
    assert all(list_keys(master) - before for master in masters)

    result = command(*DELETE, "pr-1", "--yes", "--storage", cluster.url)

    assert result.code == 0, result
    assert list_keys(*masters) == before
    assert "not deleted: 8 keys in pr-1:*" in result.err


def test_it_asks_first(storage: Server) -> None:
    asyncio.run(fill(storage.unix_url, "pr-1"))
    before = list_keys(storage)
    assert "add --yes" in failure(2, *DELETE, "pr-1")
    assert f"unhandled records: {len(before)} keys; topic orders" in command(*DELETE, "pr-1", "--dry-run", "-y").out
    assert list_keys(storage) == before


@pytest.mark.parametrize("name", ["", " ", "*", "pr-?", "pr-[1]", "pr-1:x", "pr-1\n", "rb-security"])
def test_a_pattern_or_an_empty_name_is_refused(storage: Server, name: str) -> None:
    storage.commands(*(("SET", f"{prefix}:{{meta}}:cluster", "id") for prefix in ("rb", "pr-1", "pr-1:x")))
    assert "key_prefix" in failure(1, *DELETE, name, "--yes")
    assert len(list_keys(storage)) == 3


def test_it_refuses_while_a_worker_or_a_sender_uses_the_prefix(storage: Server) -> None:
    asyncio.run(fill(storage.unix_url, "pr-1"))
    asyncio.run(fill(storage.unix_url, "pr-12"))
    with WorkerProcess(storage.unix_url, key_prefix="pr-1") as worker:
        worker.wait_ready()
        wait_for_listeners(storage, 1)
        assert "is in use" in failure(1, *DELETE, "pr-1", "--yes")
        assert command(*DELETE, "pr-12", "--yes").code == 0
        worker.process.kill()
    wait_for_listeners(storage, 0)
    with blocking.Producer(storage.unix_url, key_prefix="pr-1"):
        wait_for_listeners(storage, 1)
        assert "is in use" in failure(1, *DELETE, "pr-1", "--yes")
    assert b"pr-1:{orders:0}:log" in list_keys(storage)
    wait_for_listeners(storage, 0)
    assert command(*DELETE, "pr-1", "--yes").code == 0
    assert list_keys(storage) == set()


def test_each_interruption_is_repaired_by_the_next_run_which_names_the_bucket(
    storage: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fill_bucket() -> None:
        async with tiered_engine(storage.unix_url, tmp_path, key_prefix="pr-1") as engine:
            await copied_topic(engine, 20)

    def delete_one_key() -> Result:
        unlink_numbers = itertools.count()
        call = RedisStorage.call

        def call_or_stop(self: RedisStorage, key: bytes, *words: Any, **options: Any) -> Any:
            if words[0] == "UNLINK" and next(unlink_numbers):
                storage_error = KafkaError(ErrorCode.REQUEST_TIMED_OUT)
                failed = asyncio.get_running_loop().create_future()
                failed.set_exception(storage_error)
                return failed
            return call(self, key, *words, **options)

        with monkeypatch.context() as patch:
            patch.setattr(RedisStorage, "call", call_or_stop)
            return command(*DELETE, "pr-1", "--yes")

    asyncio.run(fill_bucket())
    asyncio.run(fill(storage.unix_url, "pr-1"))
    objects = [path for path in tmp_path.rglob("*") if path.is_file()]
    for _ in list_keys(storage):
        result = delete_one_key()
        if result.code == 0:
            break
    assert (result.code, list_keys(storage)) == (0, set())
    named = tuple(word.removeprefix("file://") for word in result.err.split() if word.startswith("file://"))
    assert objects
    assert all(path.exists() and str(path).startswith(named) for path in objects)
    assert "nothing to delete" in command(*DELETE, "pr-1", "--yes").out


def test_it_stops_if_a_process_has_started_during_the_question(
    storage: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    asyncio.run(fill(storage.unix_url, "pr-1"))
    with contextlib.ExitStack() as stack:

        def start_and_confirm(*_: object, **__: object) -> bool:
            stack.enter_context(blocking.Producer(storage.unix_url, key_prefix="pr-1"))
            wait_for_listeners(storage, 1)
            return True

        monkeypatch.setattr(delete_prefix, "confirm", start_and_confirm)
        before = list_keys(storage)
        assert "is in use" in failure(1, *DELETE, "pr-1")
        assert before <= list_keys(storage)
