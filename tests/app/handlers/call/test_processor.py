"""Results for `to=` share their round trips to Redis. A proxy counts them."""

import asyncio
import time

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.app.handlers import committer
from redbroker.app.handlers.call import result_sender
from redbroker.client.producer import partition_queue
from tests.support.reading import committed, orders, reader, values
from tests.support.rewriting_proxy import error, proxy_to
from tests.support.servers import Server
from tests.support.waiting import until

NUMBERS = [b"%d" % each for each in range(400)]


def copying(url: str, seen: list[bytes]) -> RedBroker:
    app = RedBroker(url)
    app.topic("out", value=bytes, partitions=1, configs={"max.message.bytes": 50_000})

    @app.topic("orders", value=bytes).subscribe(group="g", to="out")
    async def copy(value: bytes) -> bytes:
        seen.append(value)
        return value

    return app


async def test_results_share_their_appends_and_are_stored_before_the_commit(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(result_sender, "AHEAD_S", 600)
    appends = []
    seen = []
    is_full = True

    def watch(words: list[bytes]) -> list[bytes] | None:
        if seen and words[3:4] == [b"rb:{out:0}:log"]:
            appends.append(words)
            return error("OOM command not allowed") if is_full else None
        return None

    await orders(connection, *NUMBERS)
    async with proxy_to(valkey, watch) as proxy, copying(proxy.url, seen), reader(connection, "out") as results:
        await until(lambda: len(seen) == len(NUMBERS) and len(appends) > 3)  # longer than the time between commits
        await until(lambda: committed(connection, "g"))
        assert [*(await committed(connection, "g")).values()] == [0]
        is_full = False
        assert await values(results, len(NUMBERS)) == NUMBERS
    assert len(appends) < 20 and [*(await committed(connection, "g")).values()] == [len(NUMBERS)]


@pytest.mark.virtual_time
async def test_no_record_begins_after_one_whose_result_is_rejected(valkey: Server, connection: Connection) -> None:
    await orders(connection, b"a", bytes(60_000), b"c")
    app = copying(valkey.url, seen := [])
    async with app:
        await until(lambda: len(seen) == 3)
    assert seen[2] == seen[1]
    assert b"c" not in seen and [*(await committed(connection, "g")).values()] == [1]


@pytest.mark.slow
@pytest.mark.parametrize("exactly_once", [False, True])
@pytest.mark.parametrize("gather_s", [600, 0.005])
async def test_results_are_gathered_until_a_handler_waits_or_the_time_is_over(
    valkey: Server, connection: Connection, monkeypatch: pytest.MonkeyPatch, exactly_once: bool, gather_s: float
) -> None:
    monkeypatch.setattr(committer if exactly_once else partition_queue, "GATHER_S", gather_s)
    monkeypatch.setattr(result_sender, "AHEAD_S", 600)
    appends = []
    read = asyncio.Event()

    def watch(words: list[bytes]) -> None:
        if words[3:4] == [b"rb:{out:0}:log"] and any(b"result" in each for each in words[4:]):
            appends.append(words)

    await orders(connection, *NUMBERS, b"last")
    async with proxy_to(valkey, watch) as proxy:
        app = RedBroker(proxy.url, compression="none")
        app.topic("out", value=bytes, partitions=1)

        @app.topic("orders", value=bytes).subscribe(group="g", to="out", exactly_once=exactly_once)
        async def copy(value: bytes) -> bytes | None:
            if value == b"last":
                await read.wait()
                return None
            time.sleep(0.0002)  # noqa: ASYNC251
            return b"result" + value

        async with app, reader(connection, "out") as results:
            assert await values(results, len(NUMBERS)) == [b"result" + each for each in NUMBERS]
            read.set()
    batches = {word for words in appends for word in words[4:] if b"result" in word}  # a call can be repeated
    assert len(batches) == 1 if gather_s > 1 else len(batches) > 1


@pytest.fixture
def endless_gathering(monkeypatch: pytest.MonkeyPatch) -> None:
    """No timer sends the results that are held back."""
    monkeypatch.setattr(partition_queue, "GATHER_S", 600)
    monkeypatch.setattr(partition_queue, "GATHER_PAUSE_S", 600)
    monkeypatch.setattr(result_sender, "AHEAD_S", 600)


@pytest.mark.usefixtures("endless_gathering")
@pytest.mark.parametrize("count", [1, 40])
async def test_results_from_a_thread_share_a_batch_that_leaves_with_the_last_one(
    valkey: Server, connection: Connection, count: int
) -> None:
    await orders(connection, *NUMBERS[:count])
    app = RedBroker(valkey.url)
    app.topic("out", value=bytes, partitions=1)

    @app.topic("orders", value=bytes).subscribe(group="g", to="out")
    def copy(value: bytes) -> bytes:
        return value

    async with app, reader(connection, "out") as results:
        assert await values(results, count) == NUMBERS[:count]
    assert valkey.command("XLEN", "rb:{out:0}:log") == 1


@pytest.mark.usefixtures("endless_gathering")
@pytest.mark.parametrize(("keep_order", "batch_count"), [(False, 1), (True, 3)])
async def test_a_result_is_held_back_only_while_handlers_follow_that_may_have_one(
    valkey: Server, connection: Connection, keep_order: bool, batch_count: int
) -> None:
    app = RedBroker(valkey.url)
    app.topic("out", key=bytes, value=bytes, partitions=1)
    topic = app.topic("orders", key=bytes, value=bytes, partitions=1)

    @topic.subscribe(group="g", to="out", retry=Retry(keep_order=keep_order))
    async def copy_of_ann(value: bytes) -> bytes | None:
        return value if value.startswith(b"a") else None

    async with app, reader(connection, "out") as results:
        await asyncio.gather(*(topic.send(value, key=value[:1]) for value in b"a1 b1 a2 b2 a3 b3".split()))
        assert await values(results, 3) == [b"a1", b"a2", b"a3"]
    assert valkey.command("XLEN", "rb:{out:0}:log") == batch_count


@pytest.mark.usefixtures("endless_gathering")
async def test_a_handler_that_awaits_a_send_to_its_result_topic_is_not_held_back(
    valkey: Server, connection: Connection
) -> None:
    await orders(connection, b"a", b"b")
    app = RedBroker(valkey.url)
    out = app.topic("out", value=bytes, partitions=1)

    @app.topic("orders", value=bytes).subscribe(group="g", to=out)
    async def copy(value: bytes) -> bytes:
        await out.send(value.upper())
        return value

    async with app, reader(connection, "out") as results:
        assert await values(results, 4) == [b"A", b"a", b"B", b"b"]
