"""`redbroker dlq`: dead letters are found, shown, and resent once."""

import asyncio
from collections import Counter
from pathlib import Path
from typing import Any

import orjson
import pytest

from redbroker import Connection, Context, RedBroker, Retry, Sent
from redbroker.admin import letter_closers
from redbroker.admin.dead_letters import letters as dead_letters
from redbroker.admin.dead_letters import resending, senders
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.repeats import ORDER_WARNING
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.client.producer.producer import Producer as CoreProducer
from redbroker.engine.log.log import Append, Read, ReadResult
from redbroker.wire.records import Record, build_batch, iter_records
from tests.support.command import as_json, command, failure
from tests.support.log_transactions import LogWriter
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def storage(storage: Server) -> Server:
    command("topic", "create", "orders", "-p", "2")
    command("topic", "create", "dead", "-p", "2")
    return storage


@pytest.fixture
def bury(storage: Server, tmp_path: Path) -> Any:
    """A function that writes letters to partition 0 of `dead`, each with its number as key."""

    def letters(
        count: int,
        *,
        topic: str = "orders",
        first: int = 0,
        cause: str = "ValueError: no",
        origin_ms: int = 1_700_000_000_000,
    ) -> None:
        (file := tmp_path / "lines").write_text(
            "".join(f"{number}:v{number}\n" for number in range(first, first + count))
        )
        words = ["attempt=3", f"origin={topic}/1/99/{origin_ms}", "group=bill[eu]", f"cause={cause}"]
        headers = [word for each in words for word in ("-H", f"redbroker-{each}")]
        command("produce", "dead", "-p", "0", "-k", ":", "-H", "trace=abc", *headers, "--file", str(file))

    return letters


def values(topic: str) -> list[str]:
    return sorted(command("consume", topic).lines, key=lambda value: int(value[1:]))


def test_an_app_handles_a_resent_dead_letter(storage: Server) -> None:
    handled: list[tuple[str, int, str]] = []
    broken = True

    async def serve(done: Any) -> None:
        app = RedBroker(storage.unix_url)

        @app.topic("visits", key=str, value=str).subscribe(
            group="count", retry=Retry(attempts=2, backoff_s=0), dlq="visits.dlq"
        )
        async def count(visit: str, ctx: Context) -> None:
            if broken:
                raise ValueError("not counted")
            handled.append((visit, ctx.attempt, ctx.key))

        async with app:
            if broken:
                await app.send("visits", "home", key="ann", headers={"trace": "abc"})
            await until(lambda: done(app))

    async def is_dead(app: RedBroker) -> bool:
        topic = app.connection.engine.topics.all()["visits.dlq"]
        return (await dead_letters.count_dead_letters(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), topic))[
            0
        ] == 1

    async def is_handled(_: RedBroker) -> bool:
        return bool(handled)

    asyncio.run(serve(is_dead))
    assert as_json("dlq", "list") == [{"topic": "visits.dlq", "waiting": 1, "resent": 0, "dismissed": 0}]
    shown = command("dlq", "show", "visits.dlq").out
    assert "cause      ValueError: not counted" in shown
    assert "attempt 2 of group count" in shown
    assert "header     trace=abc\n" in shown.replace('"', "")  # a tracer may have added one of its own
    assert "\n\nhome\n" in shown.replace('"', "")
    assert "in count" in shown  # the traceback
    assert command("dlq", "resend", "visits.dlq", "--all", "--yes").out == "resent 1 record: 1 to visits\n"
    broken = False
    asyncio.run(serve(is_handled))
    assert handled == [("home", 1, "ann")]
    assert as_json("dlq", "list") == [{"topic": "visits.dlq", "waiting": 0, "resent": 1, "dismissed": 0}]


def test_a_list_says_that_it_leaves_dead_letters_out(bury: Any) -> None:
    bury(22)
    partial = command("dlq", "list", "dead")
    assert "only the newest 20 of 22 dead letters" in partial.err
    complete = command("dlq", "list", "dead", *partial.err.split()[-2:])
    assert (len(complete.lines) - len(partial.lines), complete.err) == (2, "")


def test_the_newest_letters_are_listed(bury: Any) -> None:
    bury(30)
    rows = as_json("dlq", "list", "dead", "-n", "3")
    assert [row["offset"] for row in rows] == [27, 28, 29]
    assert (rows[0]["topic"], rows[0]["group"], rows[0]["attempts"]) == ("orders", "bill[eu]", 3)
    assert "bill[eu]" in command("dlq", "list", "dead").out
    assert command("dlq", "list", "orders").out == "orders has no dead letters\n"
    shown = as_json("dlq", "show", "dead", "0:7")
    assert (shown["key"], shown["value"], shown["headers"]) == ("7", "v7", [["trace", "abc"]])


def test_a_letter_with_an_impossible_timestamp_is_shown(bury: Any) -> None:
    bury(1, origin_ms=99_999_999_999_999_999)
    assert "came from  orders:1:99, at timestamp 99999999999999999" in command("dlq", "show", "dead").out


def test_letters_are_resent_once_with_their_key_and_headers(bury: Any) -> None:
    bury(250)
    command("dlq", "resend", "dead", "0:9", "--yes")
    assert values("orders") == ["v9"]
    sentence = "resend 249 records of dead: 249 to orders"
    assert command("dlq", "resend", "dead", "--all", "--dry-run").out == f"dry run: {sentence}\n"
    plan = as_json("dlq", "resend", "dead", "--all", "--dry-run")
    assert plan == {
        "dry_run": sentence,
        "topic": "dead",
        "records": 249,
        "targets": {"orders": 249},
        "refused_targets": {},
    }
    assert as_json("dlq", "resend", "dead", "--all", "--yes")["sent"] == {"orders": 249}
    assert values("orders") == [f"v{number}" for number in range(250)]
    records = [orjson.loads(line) for line in command("consume", "orders", "--format", "json").lines]
    for record in records:
        own_header, (name, original) = record["headers"]
        assert own_header == ["trace", "abc"]
        assert name == "rb-resent-from"
        assert original.startswith("orders/1/99/1700000000000/")
        assert record["timestamp"] > 1_700_000_000_000
    assert len({record["partition"] for record in records}) == 2  # by key
    bury(1, first=250)
    assert command("dlq", "resend", "dead", "--all", "--yes").out == "resent 1 record: 1 to orders\n"


def test_letters_of_a_deleted_topic_are_not_sent(bury: Any) -> None:
    bury(2, topic="gone")
    bury(3, first=2)
    result = command("dlq", "resend", "dead", "--all", "--yes")
    assert (result.code, result.out) == (1, "resent 3 records: 3 to orders\n")
    assert result.err == f"note: {ORDER_WARNING}\nredbroker: 2 records not sent: there is no topic gone\n"
    command("topic", "create", "gone")
    assert command("dlq", "resend", "dead", "--all", "--yes").out == "resent 2 records: 2 to gone\n"


def test_an_undecodable_batch_is_not_resent(bury: Any) -> None:
    bury(1, cause="BrokenBatchError: CORRUPT_MESSAGE: orders:1, offsets 99 to 120: no gzip data")
    bury(1, first=1)
    result = command("dlq", "resend", "dead", "--all", "--yes")
    assert (result.code, result.out) == (1, "resent 1 record: 1 to orders\n")
    reason = "a whole batch that cannot be decoded, so no consumer could read it"
    assert result.err == f"note: {ORDER_WARNING}\nredbroker: 1 record not sent: {reason}\n"
    assert values("orders") == ["v1"]


def test_a_letter_is_resent_with_a_corrected_value(bury: Any, tmp_path: Path) -> None:
    bury(2)
    (file := tmp_path / "value").write_bytes(b"\xef\xbb\xbfcorrected\r\n")
    assert command("dlq", "resend", "dead", "0:1", "--value", str(file), "--yes").code == 0
    [record] = [orjson.loads(line) for line in command("consume", "orders", "--format", "json").lines]
    assert (record["key"], record["value"]) == ("1", "corrected")
    assert record["headers"] == [["trace", "abc"], ["rb-corrected-from", "orders/1/99/1700000000000"]]
    assert as_json("dlq", "list") == [{"topic": "dead", "waiting": 1, "resent": 1, "dismissed": 0}]
    assert "--value corrects one dead letter" in failure(
        2, "dlq", "resend", "dead", "--all", "--value", str(file), "--yes"
    )
    assert "/dev/null is empty" in command("dlq", "resend", "dead", "0:0", "--value", "/dev/null", "--dry-run").err
    assert "too much for a record" in failure(2, "dlq", "resend", "dead", "0:0", "--value", "/dev/zero", "--yes")


def test_a_value_that_was_corrected_for_one_group_stays_a_correction(storage: Server, tmp_path: Path) -> None:
    origin = "orders/1/99/1700000000000"
    (file := tmp_path / "value").write_text("corrected\n")
    headers = ["-H", "redbroker-attempt=1", "-H", f"redbroker-origin={origin}", "-H", f"rb-corrected-from={origin}"]
    command("produce", "dead", *headers, "--file", str(file))
    assert command("dlq", "resend", "dead", "--all", "--yes").code == 0
    [record] = [orjson.loads(line) for line in command("consume", "orders", "--format", "json").lines]
    assert record["headers"] == [["rb-corrected-from", origin]]


def test_a_letter_that_a_client_sent_to_its_topic_again_is_no_letter(bury: Any) -> None:
    headers = ("-H", "redbroker-attempt=3", "-H", "redbroker-origin=orders/1/99/1700000000000")
    bury(1)
    command("produce", "orders", *headers, "--file", __file__)
    assert [row["topic"] for row in as_json("dlq", "list")] == ["dead"]


def test_an_undecodable_batch_does_not_hide_other_letters(
    bury: Any, storage: Server, caplog: pytest.LogCaptureFixture
) -> None:
    """Neither later letters of the topic, nor those of other topics."""
    batch = build_batch([Record(0, 1_000, None, b"x" * 50)], "gzip")
    batch = batch[:70] + bytes(len(batch) - 70)

    async def fill() -> None:
        async with Connection(storage.unix_url) as connection:
            for name in ("dead", "orders"):
                topic = connection.engine.topics.all()[name]
                await connection.engine.log.append([Append.of(topic, 0, batch)], acks=1, timeout_ms=5_000)

    asyncio.run(fill())
    bury(1)
    assert as_json("dlq", "list")[0]["topic"] == "dead"
    result = command("dlq", "resend", "dead", "--all", "--yes")
    assert (result.code, result.out) == (0, "resent 1 record: 1 to orders\n")
    assert "skipped dead:0, offsets 0 to 0: CORRUPT_MESSAGE" in caplog.text


def test_letters_in_a_transaction_are_found(bury: Any, storage: Server) -> None:
    """Then a marker is the newest record."""

    async def fill() -> None:
        async with Connection(storage.unix_url) as connection:
            log = connection.engine.log
            topic = connection.engine.topics.get("dead")
            assert topic
            [found] = await log.read([Read(topic, 0, 0, 1)], max_bytes=1)
            assert isinstance(found, ReadResult)
            letter = list(iter_records(found.batches[0].batch))
            await log.trim([(topic, 0, -1)])
            writer = LogWriter(log, topic, 7)
            writer.number = 1
            batch = build_batch(letter, producer_id=7, producer_epoch=0, base_sequence=0, transactional=True)
            await writer.append(batch, b"write")
            await writer.end(commit=True)

    bury(1)
    asyncio.run(fill())
    assert [row["topic"] for row in as_json("dlq", "list")] == ["dead"]
    assert len(as_json("dlq", "list", "dead")) == 1


def test_a_killed_process_repeats_at_most_one_portion(bury: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    bury(250)
    save = letter_closers.store_letter_states
    saved = 0

    async def killed(*args: Any) -> None:
        nonlocal saved
        saved += 1
        if saved == 2:
            raise OSError("killed")
        await save(*args)

    monkeypatch.setattr(letter_closers, "store_letter_states", killed)
    assert command("dlq", "resend", "dead", "--all", "--yes").code == 1
    assert command("dlq", "resend", "dead", "--all", "--yes").code == 0
    sent = Counter(command("consume", "orders").lines)
    assert len(sent) == 250
    assert sorted(sent.values()) == [1] * 150 + [2] * 100


def test_ctrl_c_repeats_nothing(bury: Any, storage: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    bury(150)
    send = CoreProducer.send

    async def interrupted() -> None:
        writing = asyncio.Event()

        async def slow(*args: Any, **record: Any) -> Sent:
            writing.set()
            await asyncio.sleep(0.1)
            return await send(*args, **record)

        monkeypatch.setattr(CoreProducer, "send", slow)
        async with Connection(storage.unix_url) as connection:
            engine = connection.engine
            topic = engine.topics.all()["dead"]
            work = asyncio.create_task(
                resending.resend(senders.RedisSender(connection, ADMIN_EXTENSIONS, topic), resending.Selection())
            )
            await writing.wait()
            work.cancel()
            with pytest.raises(asyncio.CancelledError):
                await work
            assert await dead_letters.count_dead_letters(OverRedis(engine, ADMIN_EXTENSIONS), topic) == (50, 100)

    asyncio.run(interrupted())
    assert command("dlq", "resend", "dead", "--all", "--yes").out == "resent 50 records: 50 to orders\n"
    assert len(set(values("orders"))) == len(values("orders")) == 150


@pytest.mark.parametrize(
    ("words", "sentence"),
    [
        (("resend", "dead"), "name dead letters as PARTITION:OFFSET, or choose all with --all"),
        (("resend", "dead", "7", "--yes"), "'7' is not a dead letter: use PARTITION:OFFSET, such as 0:17"),
        (("resend", "dead", "--all"), "fix: add --yes"),
        (("show", "dead", "0:99"), "dead has no dead letter 0:99"),
        (("show", "dead"), "dead has no dead letter; see `redbroker dlq list dead`"),
    ],
)
def test_resend_rejects_a_wrong_command_line(storage: Server, words: tuple[str, ...], sentence: str) -> None:
    assert sentence in failure(2, "dlq", *words)
