"""`redbroker lag`: a row for every group and topic, the largest lag first, and an exit code for scripts."""

import asyncio
import os
import signal
import subprocess
import time

import orjson
import pytest

from redbroker.admin.lag import load_lag_rows
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import ErrorCode, KafkaError, UsageError
from redbroker.cli.lag import parse_limit, render
from redbroker.cli.output import make_console
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.log.log import Append
from redbroker.settings.config import Settings
from redbroker.wire.records import Record, build_batch
from tests.support.command import REDBROKER, as_json, command, failure
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.fixture
def storage(storage: Server) -> Server:
    """Topics `orders` and `visits` of two partitions, ten records of an hour ago in each; two groups read them."""

    async def fill() -> None:
        async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
            hour_ago_ms = int(time.time() * 1_000) - 3_600_000
            batch = build_batch([Record(place, hour_ago_ms, None, b"x") for place in range(10)])
            for name in ("orders", "visits"):
                topic = await engine.topics.create(name, 2)
                entries = [Append.of(topic, index, batch) for index in range(2)]
                assert all(each.base_offset == 0 for each in await engine.log.append(entries, acks=1, timeout_ms=5_000))  # type: ignore[union-attr]
            await engine.offsets.commit("billing[eu]", [Commit("orders", 0, 10), Commit("orders", 1, 10)])
            await engine.offsets.commit("stats", [Commit("orders", 0, 7), Commit("visits", 1, 9)])

    asyncio.run(fill())
    return storage


def test_every_group_and_topic_has_a_row(storage: Server) -> None:
    rows = as_json("lag")
    assert [(row["group"], row["topic"], row["lag"]) for row in rows] == [
        ("stats", "orders", 13),
        ("stats", "visits", 11),
        ("billing[eu]", "orders", 0),
    ]
    assert 3_600 <= rows[0]["lag_s"] < 3_700
    assert rows[2] == {
        "group": "billing[eu]",
        "state": "Empty",
        "topic": "orders",
        "lag": 0,
        "lag_s": 0.0,
        "due": 0,
        "due_s": 0.0,
        "not_due": None,
        "done": 0,
        "error": None,
    }
    assert command("lag").lines[2].split() == ["stats", "Empty", "orders", "13", "1", "h", "0", "m"]
    assert [row["group"] for row in as_json("lag", "billing[eu]")] == ["billing[eu]"]
    assert "did you mean stats?" in failure(1, "lag", "stat")


@pytest.mark.parametrize(("limit", "code"), [("12", 3), ("13", 0), ("30m", 3), ("2h", 0)])
def test_the_exit_code_shows_that_a_lag_is_over_the_limit(storage: Server, limit: str, code: int) -> None:
    result = command("lag", "--max", limit, "--format", "json")
    assert (result.code, len(result.json)) == (code, 3)


def test_a_limit_is_a_number_of_records_or_a_time() -> None:
    assert [parse_limit(each) for each in ("100", "90s", "5 min")] == [("lag", 100), ("lag_s", 90), ("lag_s", 300)]
    with pytest.raises(UsageError, match=r"such as 30s, .*; not '5 moments'"):
        parse_limit("5 moments")


async def test_a_topic_with_an_unreadable_partition_has_no_lag_but_an_error(
    storage: Server, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with open_engine(Settings(storage_url=storage.unix_url)) as engine:
        try_partitions = engine.status.try_partitions

        async def partly(partitions: list[tuple[object, int]], **how: object) -> list[object]:
            silent = KafkaError(ErrorCode.REQUEST_TIMED_OUT, "Redis is silent.")
            found = await try_partitions(partitions, **how)  # type: ignore[arg-type]
            return [silent if at[1] else each for at, each in zip(partitions, found, strict=True)]

        monkeypatch.setattr(engine.status, "try_partitions", partly)
        rows = await load_lag_rows(OverRedis(engine, ADMIN_EXTENSIONS), ["stats"])
    assert [(row["lag"], row["lag_s"]) for row in rows] == [(None, None)] * 2
    make_console().print(render(rows))
    assert "visits of stats: REQUEST_TIMED_OUT: Redis is silent." in capsys.readouterr().out


def test_watch_refreshes_until_ctrl_c(storage: Server) -> None:
    words = [*REDBROKER, "lag", "--watch", "--every", "0.1", "--format", "json"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watching:
        assert watching.stdout
        assert watching.stderr
        looks = [orjson.loads(watching.stdout.readline()) for _ in range(2)]
        watching.send_signal(signal.SIGINT)
        assert (watching.wait(10), watching.stderr.read()) == (130, b"")
    assert [len(look) for look in looks] == [3, 3]


def test_watch_goes_on_after_redis_was_away() -> None:
    env = os.environ | {"REDBROKER_STORAGE_TIMEOUT_MS": "500"}
    with Server("--appendonly", "yes", "--appendfsync", "always") as server:
        words = [*REDBROKER, "lag", "--watch", "--every", "0.1", "--format", "json", "--storage", server.url]
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=env, text=True) as watching:
            assert watching.stdout
            assert watching.stderr
            try:
                assert watching.stdout.readline() == "[]\n"
                server.kill()
                warning = next((line for line in watching.stderr if "The watch goes on." in line), "")
                assert warning.startswith("warning: ") and server.address in warning
                server.start()
                assert "note: the watch is up to date again\n" in watching.stderr
            finally:
                watching.send_signal(signal.SIGINT)
            assert watching.wait(10) == 130


def test_a_closed_pipe_ends_watch(storage: Server) -> None:
    words = [*REDBROKER, "lag", "--watch", "--every", "0.1"]
    with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as watching:
        assert watching.stdout
        assert watching.stderr
        watching.stdout.readline()
        watching.stdout.close()
        assert (watching.wait(10), watching.stderr.read()) == (0, b"")


def test_a_group_that_cannot_be_read_hides_no_other(storage: Server) -> None:
    storage.command("SET", "rb:{g:odd}:state", '{"type": "later"}')
    storage.command("HSET", "rb:{g:odd}:head", "version", 1)
    storage.command("HSET", "rb:{meta}:groups", "odd", '{"type": "later", "protocol_type": "", "phase": "Stable"}')
    shown = command("lag", "--format", "json")
    assert shown.code == 1
    odd, *others = shown.json
    assert (odd["group"], odd["state"], odd["topic"], odd["lag"]) == ("odd", "Stable", None, None)
    assert [row["error"] for row in others] == [None] * 3
    assert "odd: UNSUPPORTED_VERSION: The group has the type later" in command("lag").out
