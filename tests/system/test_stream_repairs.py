"""What the trace and the previews say about the dead letters of a stream application is what a resend does."""

import asyncio
import time
import zlib
from dataclasses import dataclass
from typing import Any

import pytest

from redbroker import Producer, RedBroker, tumbling
from redbroker.admin.dead_letters.dismissing import dismiss
from redbroker.admin.dead_letters.letters import resolve_span
from redbroker.admin.dead_letters.resend_plan import plan_resend
from redbroker.admin.dead_letters.resending import ResendOutcome, Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.dead_letters.siblings import REPEATS_RESULTS
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.repeats import check_resend
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.cli.trace_view import _render_outcome
from redbroker.features.schemas.admin.schema_values import SchemaValues
from redbroker.features.streams.run.tasks import dead_letters
from redbroker.settings.config import Settings
from redbroker.wire.partitioner import choose_partition
from tests.admin.trace.tracing import trace
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]

SETTLE_S = 30
FIRST = frozenset({(0, 0)})


@pytest.fixture
def app(valkey: Server) -> RedBroker:
    return RedBroker(valkey.url, application_id="app")


async def resend_and_settle(app: RedBroker, selection: Selection) -> ResendOutcome:
    letters = OverRedis(app.connection.engine, ADMIN_EXTENSIONS).get_topics()["dead"]
    outcome = await resend(RedisSender(app.connection, ADMIN_EXTENSIONS, letters), selection)
    await asyncio.sleep(SETTLE_S)
    return outcome


@pytest.mark.parametrize("is_named", [False, True])
async def test_a_record_that_a_join_keeps_is_not_sent_without_a_warning(app: RedBroker, is_named: bool) -> None:
    one, two = (app.stream(name, partitions=1, dlq="dead") for name in ("one", "two"))
    one.join(two, lambda a, b: a - b, within="1m", grace="0s").to("out")
    selection = Selection(FIRST, again=True) if is_named else Selection()
    async with app:
        await app.send("one", "x", key="ann")
        await app.send("two", 1, key="ann")
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        lines = (await trace(cluster, "ann")).lines
        rows = [
            row.plain for line in lines for row in _render_outcome(line, line.outcomes[0], 0, SchemaValues(Settings()))
        ]
        assert sum("Results can come twice" in row for row in rows) == 1

        letters = cluster.get_topics()["dead"]
        findings = await check_resend(cluster, letters, selection, may_read=cluster.is_readable)
        assert any("Results can come twice" in note for note in findings.notes) == is_named
        preview = await plan_resend(cluster, letters, selection)
        outcome = await resend_and_settle(app, selection)
        assert (preview.targets, preview.skipped) == (outcome.sent, outcome.skipped)
        assert outcome.sent.total() == is_named


async def test_a_part_that_fails_again_is_a_dead_letter_of_its_original(app: RedBroker) -> None:
    wrong = {"be"}
    words = app.stream("in", partitions=1, dlq="dead").flat_map(str.split).group_by(lambda word: word)
    words.aggregate(lambda: 0, lambda word, count: count + 1 // (word not in wrong), store="counts")
    async with app:
        await app.send("in", "to be", key="ann", headers=[("rb-origin", b"in/0/7/0")])
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        correction = Selection(FIRST, again=True, corrected=b"to see")
        findings = await check_resend(cluster, cluster.get_topics()["dead"], correction, may_read=cluster.is_readable)
        assert any("Results can come twice" in note for note in findings.notes)

        await resend_and_settle(app, Selection())
        [line] = (await trace(cluster, "ann")).lines
        [outcome] = line.outcomes
        assert (outcome.state, outcome.dead_letter) == ("dead", ("dead", 0, 1))
        assert "twice" not in outcome.repair_warning

        wrong.clear()
        await resend_and_settle(app, Selection())
        assert {word: count async for word, count in app.query("counts").items()} == {"to": 1, "be": 1}
        [outcome] = (await trace(cluster, "ann")).lines[0].outcomes
        assert outcome.state == "resent"
        assert "dlq list" in outcome.detail


async def test_a_resend_says_that_the_record_counts_in_a_later_window(app: RedBroker) -> None:
    wrong = {"tea"}
    windows = app.stream("in", partitions=1, dlq="dead").group_by_key().windowed_by(tumbling("1m", grace="0s"))
    windows.aggregate(lambda: 0, lambda item, count: count + 1 // (item not in wrong), store="counts")
    async with app:
        sent_ms = time.time_ns() // 1_000_000 - 3_600_000
        await app.send("in", "tea", key="ann", timestamp_ms=sent_ms)
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        [line] = (await trace(cluster, "ann")).lines
        assert "at the time of the resend" in line.outcomes[0].repair_warning
        findings = await check_resend(cluster, cluster.get_topics()["dead"], Selection(), may_read=cluster.is_readable)
        assert any("at the time of the resend" in note for note in findings.notes)

        wrong.clear()
        await resend_and_settle(app, Selection())
        [window] = [window async for window, _ in app.query("counts").items()]
    assert window.start_ms > sent_ms


async def test_the_failed_parts_of_a_row_are_resent_alone(app: RedBroker) -> None:
    wrong = {"be", "or"}
    words = app.table("in", partitions=1, dlq="dead").to_stream().flat_map(str.split).group_by(lambda word: word)
    words.aggregate(lambda: 0, lambda word, count: count + 1 // (word not in wrong), store="counts")
    async with app:
        await app.send("in", "to be or", key="ann")
        await asyncio.sleep(SETTLE_S)
        [line] = (await trace(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), "ann")).lines
        shown = " ".join(row.plain for row in _render_outcome(line, line.outcomes[0], 0, SchemaValues(Settings())))
        assert "only the part" in shown
        assert "all groups" not in shown

        wrong.clear()
        await resend_and_settle(app, Selection())
        assert {word: count async for word, count in app.query("counts").items()} == {"to": 1, "be": 1, "or": 1}


@pytest.mark.parametrize("counts_changes", [False, True])
async def test_a_grouped_row_is_left_out_only_if_it_would_count_twice(app: RedBroker, counts_changes: bool) -> None:
    rows = app.table("in", partitions=1, dlq="dead")
    rows.to("copy")
    rows.group_by(lambda row: "all").count().to("sizes")
    shares = rows.group_by(lambda row: "all").aggregate(int, lambda row, total: 1 // row, lambda row, total: 0)
    shares.to_stream().map(str).to("shares")
    if counts_changes:
        rows.to_stream().group_by_key().count()
    async with app:
        await app.send("in", 0, key="ann")
        await asyncio.sleep(SETTLE_S)
        outcome = await resend_and_settle(app, Selection())
    assert (outcome.sent.total(), outcome.skipped.total()) == ((0, 1) if counts_changes else (1, 0))


async def test_the_preview_leaves_out_a_dead_letter_whose_topic_is_deleted(app: RedBroker) -> None:
    app.topic("dead", partitions=1)
    async with app:
        failure = {"redbroker-attempt": "1", "redbroker-group": "app", "redbroker-origin": "gone/0/0/0"}
        await app.send("dead", b"tea", headers=failure)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        preview = await plan_resend(cluster, cluster.get_topics()["dead"], Selection())
        outcome = await resend_and_settle(app, Selection())
    assert not preview.targets
    assert preview.skipped == outcome.skipped == {"there is no topic gone": 1}


async def test_a_record_of_an_internal_topic_is_not_done(app: RedBroker) -> None:
    app.stream("in", partitions=1, dlq="dead").repartition().map(lambda number: 1 // number).to("out")
    async with app:
        await app.send("in", 0, key="ann")
        await asyncio.sleep(SETTLE_S)
        lines = (await trace(OverRedis(app.connection.engine, ADMIN_EXTENSIONS), "ann")).lines
    assert sorted([outcome.state for outcome in line.outcomes] for line in lines) == [[], ["dead"]]


async def test_a_part_is_refused_if_its_internal_topic_is_no_longer_read(app: RedBroker, valkey: Server) -> None:
    words = app.stream("in", partitions=1, dlq="dead").flat_map(str.split)
    words.repartition(name="words").map(int).to("out")
    async with app:
        await app.send("in", "1 be", key="ann")
        await asyncio.sleep(SETTLE_S)

    seen: list[str] = []
    redeployed = RedBroker(valkey.url, application_id="app")
    redeployed.stream("in", partitions=1, dlq="dead").flat_map(str.split).map(seen.append)
    async with redeployed:
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(redeployed.connection.engine, ADMIN_EXTENSIONS)
        preview = await plan_resend(cluster, cluster.get_topics()["dead"], Selection())
        outcome = await resend_and_settle(redeployed, Selection())
        assert (preview.targets, preview.skipped) == (outcome.sent, outcome.skipped)
        assert not outcome.sent
        [reason] = outcome.skipped
        assert "--value" in reason

        await resend_and_settle(redeployed, Selection(FIRST, corrected=b"1 be"))
    assert seen == ["1", "be"]


@pytest.mark.parametrize("is_part_first", [False, True])
async def test_a_whole_record_repairs_its_failed_part(app: RedBroker, is_part_first: bool) -> None:
    wrong = {"be"}
    seen: list[str] = []
    words = app.stream("in", partitions=1, dlq="dead").flat_map(str.split).repartition()
    words.map(lambda word: word * (1 // (word not in wrong))).map(seen.append)

    @app.topics["in"].subscribe(group="handler", dlq="dead")
    async def handle(text: str) -> None:
        if is_part_first:
            await asyncio.sleep(SETTLE_S / 2)
        if wrong:
            raise ValueError(text)

    async with app:
        await app.send("in", "to be", key="ann")
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        letters = cluster.get_topics()["dead"]
        first_alone = await plan_resend(cluster, letters, Selection(FIRST))
        assert ("in" not in first_alone.targets) == is_part_first

        wrong.clear()
        preview = await plan_resend(cluster, letters, Selection())
        outcome = await resend_and_settle(app, Selection())
        assert (preview.targets, preview.merged_count) == (outcome.sent, outcome.merged_count) == ({"in": 1}, 1)
        assert seen.count("be") == 1
        assert seen.count("to") == 2
        assert preview.notes == outcome.notes == {REPEATS_RESULTS}
        assert not (await plan_resend(cluster, letters, Selection())).targets


async def test_a_row_that_cannot_leave_its_group_is_not_offered_as_repairable(app: RedBroker) -> None:
    rows = app.table("rows", partitions=1, dlq="dead").group_by(lambda row: "all")
    rows.aggregate(int, lambda row, total: total + row, lambda row, total: total // 0)
    async with app:
        await app.send("rows", 5, key="ann")
        await asyncio.sleep(SETTLE_S)
        await app.send("rows", None, key="ann")
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        outcomes = [outcome for line in (await trace(cluster, "ann")).lines for outcome in line.outcomes]
        [dead] = [outcome for outcome in outcomes if outcome.state == "dead"]
        assert "reset the application" in dead.repair_warning

        named = Selection(FIRST, again=True)
        findings = await check_resend(cluster, cluster.get_topics()["dead"], named, may_read=cluster.is_readable)
        assert any("reset the application" in note for note in findings.notes)
        outcome = await resend_and_settle(app, Selection())
        assert not outcome.sent
        [reason] = outcome.skipped
        assert "reset the application" in reason


@pytest.mark.parametrize("has_new_key", [False, True])
async def test_a_failed_result_without_its_record_is_named_until_it_is_dismissed(
    app: RedBroker, has_new_key: bool
) -> None:
    windows = app.stream("in", partitions=1, dlq="dead").group_by_key().windowed_by(tumbling("1m", grace="0s")).final()
    counts = windows.count().select_key(lambda count: "all")
    (counts.repartition() if has_new_key else counts).map(lambda count: count // 0).to("out")
    now_ms = int(time.time() * 1000)
    async with app:
        await app.send("in", 1, key="ann", timestamp_ms=now_ms - 180_000)
        await app.send("in", 1, key="ben", timestamp_ms=now_ms)
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        [note] = (await trace(cluster, "ann")).notes
        assert "`redbroker dlq show dead " in note

        letters = cluster.get_topics()["dead"]
        span = await resolve_span(cluster, letters, positions=())
        await dismiss(RedisSender(app.connection, ADMIN_EXTENSIONS, letters), span, is_selected=lambda letter: True)
        assert not (await trace(cluster, "ann")).notes


async def test_a_row_is_not_sent_again_if_the_app_counts_the_records_of_its_copy(app: RedBroker) -> None:
    rows = app.table("rows", partitions=1, dlq="dead")
    rows.to("copy")
    rows.group_by(lambda row: "all").aggregate(int, lambda row, total: total // 0, lambda row, total: total)
    app.stream("copy", partitions=1).group_by_key().count(store="changes")
    async with app:
        await app.send("rows", 5, key="ann")
        await asyncio.sleep(SETTLE_S)
        outcome = await resend_and_settle(app, Selection())
        assert (outcome.sent.total(), outcome.skipped.total()) == (0, 1)
        assert await app.query("changes").get("ann") == 1


@dataclass(frozen=True)
class Digit:
    text: str


@pytest.mark.parametrize("make_key", [str, int, Digit])
@pytest.mark.parametrize("names_partition", [True, False], ids=["with partition", "without partition"])
async def test_a_part_returns_to_the_row_of_its_key(
    app: RedBroker, make_key: Any, names_partition: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    if not names_partition:
        monkeypatch.setattr(dead_letters, "RESUME_PARTITION_HEADER", "redbroker-unknown")
    wrong = {"bad"}

    def get_key(word: str) -> Digit | int | str:
        return make_key(word[-1])

    words = app.stream("in", partitions=4, dlq="dead").flat_map(str.split).group_by(get_key)
    words.aggregate(int, lambda word, count: count + 1 // (word[:-1] not in wrong), store="counts")
    async with app:
        for digit in range(8):
            await app.send("in", f"good{digit} bad{digit}", key="ann")
        await asyncio.sleep(SETTLE_S)
        wrong.clear()
        await resend_and_settle(app, Selection())
        assert [count async for _, count in app.query("counts").items()] == [2] * 8


async def test_a_record_that_changes_its_partition_is_warned_of(app: RedBroker) -> None:
    app.stream("in", partitions=4, dlq="dead").map(int).to("out")
    hashed_partitions = {choose_partition(b"ann", 4), zlib.crc32(b"ann") % 4}
    async with app, Producer(app.connection) as producer:
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        for offset, partition in enumerate(range(4)):
            await producer.send("in", b"x", key=b"ann", partition=partition)
            await asyncio.sleep(SETTLE_S)
            letters = cluster.get_topics()["dead"]
            position = (choose_partition(b"ann", letters.partitions), offset)
            preview = await plan_resend(cluster, letters, Selection(frozenset({position})))
            assert preview.targets == {"in": 1}
            assert bool(preview.notes) == (partition not in hashed_partitions)


async def test_parts_are_counted_and_give_no_advice_to_dismiss_the_letter_of_a_handler(app: RedBroker) -> None:
    app.stream("in", partitions=1, dlq="dead").flat_map(str.split).repartition().map(int).to("out")

    @app.topics["in"].subscribe(group="handler", dlq="handler.dlq")
    async def handle(text: str) -> None:
        raise ValueError(text)

    async with app:
        await app.send("in", "1 or not", key="ann")
        await asyncio.sleep(SETTLE_S)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        [line] = [line for line in (await trace(cluster, "ann")).lines if line.origin.topic == "in"]
        details = {outcome.group: outcome.detail for outcome in line.outcomes}
        assert details["app"].startswith("2 of its parts have failed")

        for corrected in None, b"1 2 3":
            selection = Selection(FIRST, corrected=corrected)
            findings = await check_resend(cluster, cluster.get_topics()["dead"], selection, may_read=lambda _: True)
            assert any("handler.dlq" in note for note in findings.notes) == bool(corrected)


async def test_a_result_without_an_original_returns_to_the_row_of_its_key(app: RedBroker) -> None:
    wrong = {"all"}
    windows = app.stream("in", partitions=4, dlq="dead").group_by_key().windowed_by(tumbling("1m", grace="0s")).final()
    by_digit = windows.count().group_by(lambda window, count: int(window.key))
    by_digit.aggregate(int, lambda count, total: total + count // (not wrong), store="totals")
    now_ms = int(time.time() * 1000)

    async def send_to_each_key(minutes_ago: int) -> None:
        for digit in range(8):
            await app.send("in", 1, key=str(digit), timestamp_ms=now_ms - minutes_ago * 60_000)
        await asyncio.sleep(SETTLE_S)

    async with app:
        await send_to_each_key(minutes_ago=9)
        await send_to_each_key(minutes_ago=6)
        wrong.clear()
        await send_to_each_key(minutes_ago=0)
        assert (await resend_and_settle(app, Selection())).sent.total() == 8
        assert [total async for _, total in app.query("totals").items()] == [2] * 8
