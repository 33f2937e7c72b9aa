"""The permissions, limits and quotas of CallQueues."""

import asyncio
import time
from typing import Any
from unittest.mock import AsyncMock

import orjson
import pytest

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api import report
from redbroker.engine.log.log import Append
from redbroker.features.jobs.apis import CALL_QUEUES, CHANGE_QUEUE
from redbroker.features.jobs.storage.call_format import CALLS_MAX, JSON_BYTES_MAX, get_call_format
from redbroker.features.jobs.storage.keys import ResultKeys
from redbroker.features.jobs.storage.listing import list_jobs
from redbroker.features.jobs.storage.parts import JobParts
from redbroker.features.jobs.storage.redis_store import RedisStore
from redbroker.features.jobs.storage.removed import load_unfinished_ids
from redbroker.features.jobs.storage.store import Calls
from redbroker.security.permissions import Permission
from redbroker.wire.records import Record, build_batch
from tests.support.queue_calls import ARGUMENTS, ID, Call, Team
from tests.support.worker import DirectWorker, a_batch, only

pytestmark = pytest.mark.slow


CALLS = [name for name in vars(Calls) if not name.startswith("_")]
SENDING = {"add", "add_many", "has_delayed", "register", "register_many"}
SENDING |= {"open_set", "add_members", "close_set", "read_unsent", "mark_sent"}
ASKING = {"send_requests", "read_replies"}
DENIED = (ErrorCode.TOPIC_AUTHORIZATION_FAILED, ErrorCode.GROUP_AUTHORIZATION_FAILED)


@pytest.fixture
async def shop(worker: DirectWorker) -> Team:
    return await Team.of(worker, "shop")


async def test_a_prefix_is_enough_for_each_call_and_none_reaches_another_team(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    for call in CALLS:
        assert not isinstance(await shop.call(call), ErrorCode), call
        assert await bank.call(call, queue="shop.jobs", topic=shop.topic) in DENIED, call
        if "topic" in get_call_format(call).types:
            assert await bank.call(call, topic=shop.topic) is ErrorCode.UNKNOWN_TOPIC_ID, call


@pytest.mark.parametrize(
    ("right", "name", "allowed"),
    [
        (Permission.WRITE_TOPIC, "shop.jobs", {*CALLS} - {"schedule", "send_requests", *SENDING}),
        (Permission.READ_TOPIC, "shop.jobs", {"create", *SENDING}),
        (Permission.READ_TOPIC, "shop.jobs.high", {"create", *SENDING}),
        (
            Permission.READ_GROUP,
            "shop.jobs",
            {"create", "read", "find", "read_unique", "now_ms", "scheduled", "read_set", "read_members"}
            | {*ASKING, *SENDING},
        ),
    ],
)
async def test_each_call_needs_its_permissions(shop: Team, right: Permission, name: str, allowed: set[str]) -> None:
    await shop.worker.topic("shop.jobs.high")
    await shop.deny(right, name)
    assert {call for call in CALLS if await shop.call(call) is not right.error_code} == allowed


async def test_the_id_of_a_job_of_another_team_is_like_an_unknown_one(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    unknown = "f" * 16
    await shop.call("register")
    before = (await shop.call("read"))[1:]

    async def seen(id: str) -> list[Any]:
        found = [await bank.call("read", id=id, queue="")]
        for call in ("cancel", "note", "add", "register", "begin", "end", "cancel"):
            result = await bank.call(call, id=id)
            job = await bank.call("read", id=id, queue="")
            found.append([result == id or result, job and job[1:-1]])  # without times
        return found

    assert (found := await seen(ID)) == await seen(unknown)
    assert found[:2] == [None, [False, None]]
    assert (await shop.call("read"))[1:] == before


@pytest.mark.parametrize("change", ["cancel", "run"])
async def test_a_job_with_the_id_of_another_one_does_not_change_that(
    worker: DirectWorker, shop: Team, change: str
) -> None:
    bank = await Team.of(worker, "bank")
    batch = a_job(("job-id", ID.encode()), ("job-result", b""))
    await shop.call("register", due_ms=5)
    before = (await shop.call("read"))[1:]
    await worker.engine.log.append([Append.of(bank.topic, 0, batch)], acks=1, timeout_ms=1_000)
    await bank.call("add", data=batch, delay_ms=60_000)
    for job in (ID, "bank.jobs:0:0"):
        response = await bank.worker.send(CHANGE_QUEUE, 0, queue="bank.jobs", change=change, job=job)
        assert response.outcome == "done"
    assert (await shop.call("read"))[1:] == before


def a_job(*headers: tuple[str, bytes]) -> bytes:
    return build_batch([Record(0, 0, None, b"v", headers)])


async def test_wrong_batches_are_not_stored(shop: Team) -> None:
    for batch, code in (
        (b"", ErrorCode.INVALID_RECORD),
        (a_batch()[:-1] + b"x", ErrorCode.CORRUPT_MESSAGE),
        (a_batch(b"a", b"b"), ErrorCode.INVALID_RECORD),
        (a_batch(bytes(1_000), codec="gzip"), ErrorCode.INVALID_RECORD),
        (a_batch(producer_id=7, producer_epoch=0, base_sequence=0), ErrorCode.INVALID_RECORD),
        (a_job(*[("a", b"")] * 1_001), ErrorCode.INVALID_RECORD),
        (a_batch(bytes(shop.topic.max_message_bytes)), ErrorCode.MESSAGE_TOO_LARGE),
    ):
        assert await shop.call("add", data=batch) is await shop.call("schedule", data=batch) is code
        jobs = [["f" * 16, 0, 0, "", len(a_batch())], [ID, 0, 0, "", len(batch)]]
        assert await shop.call("add_many", jobs=jobs, data=a_batch() + batch) is code
    assert not await shop.engine.delayed.count(shop.topic, 0)
    assert not await shop.engine.part(JobParts).schedules.load_all(shop.topic)


async def test_wrong_arguments_are_rejected(shop: Team) -> None:
    wrong: list[tuple[str, dict[str, Any]]] = [
        ("add", {"id": "short"}),
        ("add", {"id": ID + "\n"}),
        ("add", {"unique": "x" * 1_001}),
        ("add", {"due_ms": 10**15}),
        ("add", {"delay_ms": -1}),
        ("add", {"colour": 1}),
        ("add_many", {"jobs": []}),
        ("add_many", {"data": a_batch() + b"x"}),
        ("add_many", {"jobs": [["short", 0, 0, "", len(a_batch())]]}),
        ("add_many", {"jobs": ARGUMENTS["jobs"] * 101, "data": a_batch() * 101}),
        ("register_many", {"states": ARGUMENTS["states"] * 101}),
        ("read", {"id": "f" * 64}),
        ("schedule", {"text": "UTC 1ms"}),
        ("schedule", {"text": "Moon 0 3 * * *"}),
        ("schedule", {"text": "UTC 0 3 * * *\n"}),
        ("end", {"level": "bank.jobs"}),
        ("note", {"error": "x" * 1_001}),
        ("acknowledge", {"endings": [["accept", 0, 1, 0], ["accept", 1, 2, 0]]}),
        ("acknowledge", {"endings": [["accept", 2, 1, 0]]}),
        ("acknowledge", {"endings": [["drop", 0, 0, 0]]}),
        ("acknowledge", {"endings": [["accept", at, at, 0] for at in range(501)]}),
        ("report", {"texts": {"a": bytes(1_201)}}),
        ("report", {"part": "running", "texts": {"a": b"[]"}}),
        ("report", {"part": "limits", "texts": {"a": b'[["f",1,0,0]]'}}),
        ("report", {"part": "limits", "texts": {"a": b'[["f g",1,1,0]]'}}),
        ("report", {"part": "functions", "texts": {"a": b'[["f",0,0,0,0,0,0]]'}}),
        ("report", {"part": "functions", "texts": {"a": b'[["f",0,0,"1",0,0,0]]'}}),
    ]
    for call, arguments in wrong:
        assert await shop.call(call, **arguments) is ErrorCode.INVALID_REQUEST, arguments
    assert await shop.call("add", number=1) is ErrorCode.UNKNOWN_TOPIC_ID
    assert await shop.call("note", data=bytes(65_537)) is ErrorCode.MESSAGE_TOO_LARGE
    assert await shop.call("end", data=bytes(2**20 + 2)) is ErrorCode.MESSAGE_TOO_LARGE
    for calls in ([Call()] * (CALLS_MAX + 1), [Call(arguments=bytes(JSON_BYTES_MAX + 1))]):
        assert (await shop.worker.send(CALL_QUEUES, 0, calls=calls)).error_code == ErrorCode.INVALID_REQUEST
    response = await shop.worker.send(CALL_QUEUES, 0, calls=[Call("shop.jobs", "configure")])
    assert only(response, "results").error_code == ErrorCode.UNSUPPORTED_VERSION


async def test_polls_leave_the_quota_for_jobs(shop: Team) -> None:
    await shop.call("end", data=bytes(20_000))
    await shop.limit("consumer_byte_rate", 1_000)
    assert isinstance(await shop.call("read"), list) and (pause_ms := shop.throttle_ms) > 15_000
    assert await shop.call("read") is await shop.call("find") is ErrorCode.THROTTLING_QUOTA_EXCEEDED
    assert 0 < shop.throttle_ms <= pause_ms
    assert (await shop.call("acknowledge"), shop.throttle_ms) == ([0], 0)


@pytest.mark.parametrize("call", ["add", "end", "open_set", "end_member"])
async def test_calls_count_for_quotas_but_jobs_can_always_end(shop: Team, call: str) -> None:
    data = a_batch(bytes(20_000))
    await shop.limit("producer_byte_rate", 1_000)
    for id in ("a" * 16, "b" * 16):
        assert not isinstance(await shop.call(call, id=id, data=data), ErrorCode)
        assert shop.throttle_ms > 15_000
    assert await shop.call(call, data=data) is ErrorCode.KAFKA_STORAGE_ERROR
    assert (await shop.call("acknowledge"), shop.throttle_ms) == ([0], 0)


async def test_a_full_redis_gets_no_new_states(shop: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.call("register")
    monkeypatch.setattr(shop.engine.pressure, "get_rejection", lambda key: KafkaError(ErrorCode.KAFKA_STORAGE_ERROR))
    found = [await shop.call(call, id="f" * 16) for call in ("register", "begin", "note", "end", "read")]
    assert found == [ErrorCode.KAFKA_STORAGE_ERROR, True, False, None, None], "but the job can run and end"
    assert await shop.call("register") is ErrorCode.KAFKA_STORAGE_ERROR
    assert [await shop.call(call) for call in ("begin", "note", "end")] == [True, False, None]
    job = await shop.engine.part(JobParts).results.read(ID)
    assert job and (job.value, job.progress) == (b"=1", None)
    monkeypatch.setattr(shop.engine.pressure, "get_used_share", lambda key: 1.1)
    assert [await shop.call(call, data=b"=2") for call in ("begin", "note", "end")] == [True, False, None]
    assert (await shop.engine.part(JobParts).results.read(ID))[1:] == job[1:], "beyond maxmemory, no state grows"


async def test_a_sender_cannot_move_a_job_into_a_queue_that_it_may_read(shop: Team) -> None:
    other = Team(shop.worker, "shop", await shop.worker.topic("shop.other"))
    await shop.call("end")
    await shop.deny(Permission.READ_TOPIC, "shop.jobs")
    assert await other.call("register") is None
    assert (await other.call("read"))[1:3] == [None, "shop.other"]
    assert await other.call("read", queue="") is ErrorCode.TOPIC_AUTHORIZATION_FAILED
    assert await shop.engine.part(JobParts).results.find_queue(ID) == "shop.jobs"


async def test_only_a_job_with_its_unique_text_leaves_a_mark(shop: Team) -> None:
    key = shop.engine.log.partitions.get(shop.topic, 0).keys.unique
    assert await shop.call("begin_unique") is True
    assert not await shop.engine.storage.call(key, "HLEN", key)


async def test_what_a_request_reads_has_a_limit(shop: Team) -> None:
    await shop.call("end", data=bytes(1 << 20))
    read = Call("shop.jobs", "read", arguments=b'{"id": "%b"}' % ID.encode())
    results = (await shop.worker.send(CALL_QUEUES, 0, calls=[read] * CALLS_MAX)).results
    assert {each.error_code for each in results} == {0, ErrorCode.THROTTLING_QUOTA_EXCEEDED}
    assert sum(len(each.json) for each in results) < 16 << 20
    for number in range(11):
        await shop.call("schedule", name=str(number), data=a_batch(bytes(500_000)))
    assert len(await shop.call("scheduled")) == 9
    assert len(await shop.engine.part(JobParts).schedules.load_all(shop.topic)) == 11


async def test_the_time_of_a_call_counts_for_the_quota(shop: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.limit("request_percentage", 10)
    monkeypatch.setattr("redbroker.features.jobs.requests.calls.check_report", lambda *_: time.sleep(0.2))
    await shop.call("report")
    assert shop.throttle_ms > 500


async def test_a_service_on_redis_does_not_change_the_job_of_another_queue(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    store = RedisStore(worker.engine, "bank.jobs")
    await shop.call("register", data=b"secret")
    assert await shop.call("cancel")
    before = (await shop.call("read"))[1:]
    assert await store.begin(ID, 1, 60_000, 60_000) and not await store.note(ID, error="oh")
    await store.end(ID, "bank.jobs", 60_000, b"=2")
    assert (await shop.call("read"))[1:] == before
    assert (own := (await bank.call("read"))[1:])[:3] == ["PTI=", "bank.jobs", None]
    key = ResultKeys(worker.settings.key_prefix, ID).result
    assert await worker.engine.storage.call(key, "DEL", key)  # as if it had expired
    assert not await bank.call("cancel") and (await bank.call("read"))[1:] == own


async def test_a_schedule_that_is_run_counts_for_the_quota(shop: Team) -> None:
    await shop.call("schedule", data=a_batch(bytes(500_000)))
    await shop.limit("producer_byte_rate", 1_000)
    sent = [await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="run", job="daily") for _ in "12"]
    assert sent[0].throttle_time_ms and sent[1].error_code and await shop.engine.delayed.count(shop.topic, 0) == 1


async def test_a_worker_does_not_decode_a_huge_batch(shop: Team) -> None:
    batches = a_batch(*[bytes(1 << 20)] * 3, codec="gzip"), a_batch(b"small")
    await shop.engine.log.append([Append.of(shop.topic, 0, each) for each in batches], acks=1, timeout_ms=1_000)
    rows = (await list_jobs(shop.engine, "shop.jobs", "waiting", after="", limit=10))["jobs"]
    assert ["cannot be read" in each["arguments"] for each in rows] == [True, True, True, False]
    refused = await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="cancel", job="shop.jobs:0:0")
    assert "use --storage" in refused.error_message
    assert (await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="empty", job="")).error_code == 0
    assert not (await list_jobs(shop.engine, "shop.jobs", "waiting", after="", limit=10))["jobs"]


async def test_operators_read_a_limited_amount_of_reports(shop: Team, caplog: pytest.LogCaptureFixture) -> None:
    for member in range(45):
        await shop.engine.activity.store("shop.jobs", "functions", {str(member): bytes(500_000)})
    assert len(await shop.engine.activity.read("shop.jobs", "functions")) == 40 and "40 of 45" in caplog.text


async def test_a_unique_text_does_not_lead_to_the_job_of_another_queue(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    store = RedisStore(worker.engine, "bank.jobs")
    await shop.call("end")
    await bank.call("add", unique="x")
    holder = await store.add(bank.topic, 0, "f" * 16, a_batch(), 0, 0, "x", True)
    assert holder != "f" * 16 and await store.read(holder) is None


async def test_a_job_without_a_state_is_not_cancelled_through_another_queue(shop: Team) -> None:
    await shop.call("add", data=a_job(("job-id", ID.encode()), ("job-result", b"")), unique="x", delay_ms=60_000)
    assert (await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="cancel", job="x")).outcome == "done"
    assert await RedisStore(shop.engine, "bank.jobs").begin(ID, 1, 60_000, 60_000)


async def test_a_name_that_no_queue_can_have_is_not_stored(shop: Team) -> None:
    for call in CALLS:
        assert await shop.call(call, queue="shop." + "x" * 245) is ErrorCode.INVALID_TOPIC_EXCEPTION, call
    assert await shop.engine.part(JobParts).results.read(ID) is None


async def test_a_queue_without_a_topic_gets_no_states(shop: Team) -> None:
    assert [await shop.call(call, queue="shop.other") for call in ("begin", "note", "end")] == [True, False, None]
    assert await shop.engine.part(JobParts).results.read(ID) is None


async def test_a_sender_cannot_change_what_is_known_of_a_job(shop: Team) -> None:
    await shop.deny(Permission.READ_GROUP)
    assert [await shop.call("register", function=name) for name in ("first", "second")] == [None, None]
    assert orjson.loads((await shop.engine.part(JobParts).results.read(ID)).sent)["function"] == "first"


async def test_a_member_can_add_the_position_of_a_job_but_not_change_it(shop: Team) -> None:
    await shop.engine.part(JobParts).results.register(ID, "shop.jobs", b"{}", 0, topic="")
    assert [await shop.call("register", offset=offset) for offset in (3, 4)] == [None, None]
    assert orjson.loads((await shop.engine.part(JobParts).results.read(ID)).sent)["offset"] == 3


async def test_at_the_limit_schedules_can_only_be_replaced(shop: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.features.jobs.requests.arguments.SCHEDULES_MAX", 2)
    assert [await shop.call("schedule", name=name) for name in "abca"] == [True, True, ErrorCode.POLICY_VIOLATION, True]


async def test_a_report_loads_only_the_jobs_that_it_shows_and_counts_them_for_the_quota(
    shop: Team, monkeypatch: pytest.MonkeyPatch
) -> None:
    team = Team(shop.worker, "shop", await shop.worker.topic("shop.wide", partitions=3))
    ids = [f"{number:016}" for number in range(30)]
    load = team.engine.delayed.load_start
    ranks = []
    await team.call("create")
    for at, id in enumerate(ids):
        await team.call("add", id=id, number=at % 3, delay_ms=60_000 * (at + 1), data=a_batch(b"x" * 10_000))
    monkeypatch.setattr(
        team.engine.delayed, "load_start", lambda *args, **named: ranks.append(args[2]) or load(*args, **named)
    )
    await team.limit("consumer_byte_rate", 1_000)
    first, second = [await team.worker.send(report.API, 0, report="queue", name="shop.wide") for _ in "12"]
    delayed_jobs = orjson.loads(first.json)["next_delayed"]
    assert [job["id"] for job in delayed_jobs] == ids[:10]
    assert len(ranks) == 10
    assert first.throttle_time_ms and "consumer_byte_rate" in second.error_message


async def test_large_jobs_give_short_pages(shop: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("redbroker.features.jobs.storage.listing.PAGE_BYTES", 250_000)
    for number in range(3):
        await shop.engine.log.append([Append.of(shop.topic, 0, a_batch(bytes(100_000)))], acks=1, timeout_ms=1_000)
        await shop.call("add", id=f"{number:016}", due_ms=5, data=a_batch(bytes(100_000)))
    pages = [{"next": "", "jobs": []}]
    while (after := pages[-1]["next"]) is not None:
        pages.append(await list_jobs(shop.engine, "shop.jobs", "waiting", after=after))
    assert [len(each["jobs"]) for each in pages[1:]] == [2, 2, 2]


@pytest.mark.parametrize("asked", ["scheduled", "find", "cancel_unique", "begin", "queue", "queue.jobs", "empty"])
async def test_a_request_with_a_small_response_pays_for_what_it_loads(shop: Team, asked: str) -> None:
    for call in ("schedule", "end"):
        await shop.call(call, data=a_batch(bytes(500_000)))
    await shop.call("add", data=a_batch(bytes(500_000)), unique="x", delay_ms=60_000)
    await shop.limit("producer_byte_rate" if asked == "begin" else "consumer_byte_rate", 20_000)
    if asked == "queue":  # it loads only the beginning of the delayed job
        await shop.limit("consumer_byte_rate", 3_000)
    if asked in CALLS:
        await shop.call(
            asked, **{"find": {"unique": "x", "is_known": False}, "cancel_unique": {"unique": "x"}}.get(asked, {})
        )
        assert shop.throttle_ms > 10_000
        return
    if asked == "empty":
        response = await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change=asked, job="")
    else:
        options = [report.API.request.struct("options")(*each) for each in (("state", "delayed"), ("limit", "1"))]
        response = await shop.worker.send(report.API, 0, report=asked, name="shop.jobs", options=options)
        assert len(response.json) < 500_000 and (b"is_cut" in bytes(response.json)) == (asked == "queue")
    assert response.throttle_time_ms > 10_000


async def test_many_reports_at_once_do_not_evade_the_quota(shop: Team) -> None:
    await shop.call("add", data=a_batch(bytes(500_000)), delay_ms=60_000)
    await shop.limit("consumer_byte_rate", 1_000)
    sent = [shop.worker.send(report.API, 0, report="queue", name="shop.jobs") for _ in range(10)]
    assert 1 <= [each.error_code for each in await asyncio.gather(*sent)].count(0) <= 2


async def test_small_batches_that_take_long_to_decode_end_a_page_and_stop_emptying(shop: Team) -> None:
    batch = build_batch([Record(at, 0, None, b"", [("", b"")] * 100) for at in range(2_000)], "gzip")
    for _ in range(3):
        await shop.engine.log.append([Append.of(shop.topic, 0, batch)], acks=1, timeout_ms=1_000)
    assert len((await list_jobs(shop.engine, "shop.jobs", "waiting"))["jobs"]) == 1
    await shop.limit("consumer_byte_rate", 100_000)
    stopped = await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="empty", job="")
    assert "consumer_byte_rate" in stopped.error_message
    assert (await shop.engine.shares.of(shop.topic, 0, "shop.jobs").describe())[1:3] == (2_000, 0)


async def test_a_change_does_not_begin_after_its_time(shop: Team, monkeypatch: pytest.MonkeyPatch) -> None:
    await shop.call("add", delay_ms=60_000)
    monkeypatch.setattr("redbroker.broker.requests.load_quotas.TURN_S", -1)
    late = await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="empty", job="")
    assert (late.error_code, await shop.engine.delayed.count(shop.topic, 0)) == (ErrorCode.REQUEST_TIMED_OUT, 1)


async def test_values_are_counted_before_they_are_parsed(shop: Team) -> None:
    text = '\\"[{,\\' * 100
    for call, largest in (
        ("send_due", {"sent": [text] * 500}),
        ("report", {"texts": {f"{at}{text}": b"oh" for at in range(1_000)}}),
        ("acknowledge", {"endings": [["accept", at, at, 0] for at in range(500)]}),
        ("register", {"unique": text}),
        ("add_many", {"jobs": [[ID, 0, 0, text, len(a_batch())]] * 100, "data": a_batch() * 100}),
        ("register_many", {"states": [[0, ID, -1, text, text, 60_000, 0, 0, ""]] * 100}),
    ):
        assert not isinstance(await shop.call(call, **largest), ErrorCode), call
    calls = [Call("", "read", arguments=orjson.dumps({text: [each] * 100})) for each in ([], "", 0)]
    results = (await shop.worker.send(CALL_QUEUES, 0, calls=calls)).results
    assert ["at most 50 values" in each.error_message for each in results] == [True] * 3


async def test_a_job_whose_result_exceeds_the_quota_can_begin_again(shop: Team) -> None:
    await shop.call("end", data=bytes(1 << 20))
    await shop.limit("producer_byte_rate", 1_000)
    assert await shop.call("begin") is True


async def test_a_priority_needs_the_right_on_the_group_of_its_queue(worker: DirectWorker) -> None:
    team = await Team.of(worker, "mails")
    high = Team(worker, "mails", await worker.topic("mails.high"))
    await worker.engine.topics.configs.change_group("mails", {"queue.keep.ms": "1000"})
    assert await high.call("cancel_unique") is ErrorCode.GROUP_AUTHORIZATION_FAILED
    response = await team.worker.send(CHANGE_QUEUE, 0, queue="mails.high", change="cancel", job="daily")
    assert response.error_code == ErrorCode.GROUP_AUTHORIZATION_FAILED


@pytest.mark.parametrize("change", ["cancel", "run", "empty"])
async def test_a_change_spares_a_state_that_another_team_has_stored_after_it_was_read(
    worker: DirectWorker, shop: Team, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    bank = await Team.of(worker, "bank")
    batch = a_job(("job-id", ID.encode()), ("job-result", b""))
    await worker.engine.log.append([Append.of(bank.topic, 0, batch)], acks=1, timeout_ms=1_000)
    await bank.call("add", data=batch, delay_ms=60_000)
    await shop.call("register", due_ms=5)
    before = await (read := worker.engine.part(JobParts).results.read)(ID)
    monkeypatch.setattr(
        worker.engine.part(JobParts).results, "read", AsyncMock(return_value=before._replace(queue="bank.jobs"))
    )
    assert not (await bank.worker.send(CHANGE_QUEUE, 0, queue="bank.jobs", change=change, job=ID)).error_code
    assert (await read(ID))[1:] == before[1:]


async def test_a_reader_of_an_ordinary_topic_stores_no_results(shop: Team) -> None:
    await shop.deny(Permission.WRITE_TOPIC)
    assert (await shop.call("end"), await shop.call("read")) == (None, None)
    await shop.engine.topics.configs.change_group("shop.jobs", {"queue.keep.ms": "1000"})
    assert await shop.call("end") is None and await shop.call("read")


async def test_no_team_takes_over_a_result_that_was_stored_without_a_queue(shop: Team) -> None:
    await shop.engine.part(JobParts).results.store(ID, b"=secret")
    await shop.call("add", data=a_job(("job-id", ID.encode()), ("job-result", b"")), delay_ms=60_000)
    assert (await shop.worker.send(CHANGE_QUEUE, 0, queue="shop.jobs", change="cancel", job=ID)).outcome == "done"
    assert (await shop.call("read"), await shop.engine.part(JobParts).results.find_queue(ID)) == (None, "")


async def test_removing_jobs_keeps_no_long_ids_and_decodes_a_limited_amount(shop: Team) -> None:
    ids = [f"{number:016}" for number in range(6)]
    for id, headers in (("x" * 1_000, 0), ("f" * 16, 250_000), *((each, 200_000) for each in ids)):
        batch = a_job(("job-id", id.encode()), ("job-result", b""), *[("", b"")] * headers)
        await shop.engine.log.append([Append.of(shop.topic, 0, batch)], acks=1, timeout_ms=1_000)
    assert await load_unfinished_ids(shop.engine, shop.topic, "shop.jobs") == ids[:3]


async def test_no_team_pays_for_the_state_of_another_one(worker: DirectWorker, shop: Team) -> None:
    bank = await Team.of(worker, "bank")
    await shop.call("register", data=b"x" * 60_000)
    await shop.call("end", data=bytes(500_000))
    for quota in ("consumer_byte_rate", "producer_byte_rate"):
        await bank.limit(quota, 10_000)
    for call, queue in (("read", ""), *((each, "bank.jobs") for each in ("read", "begin", "note", "cancel", "end"))):
        assert not isinstance(await bank.call(call, queue=queue), ErrorCode) and not bank.throttle_ms, call


async def test_reports_and_cancels_leave_the_quota_for_jobs(shop: Team) -> None:
    await shop.call("add", data=a_batch(bytes(20_000)), delay_ms=60_000)
    await shop.limit("consumer_byte_rate", 1_000)
    first, second = [await shop.worker.send(report.API, 0, report="queue", name="shop.jobs") for _ in "12"]
    assert not first.error_code and 15_000 < second.throttle_time_ms <= first.throttle_time_ms < 30_000
    assert second.error_code == await shop.call("cancel") == ErrorCode.THROTTLING_QUOTA_EXCEEDED


async def test_a_quota_makes_a_page_of_large_jobs_short(shop: Team) -> None:
    for number in range(5):
        await shop.call("add", id=f"{number:016}", delay_ms=60_000, data=a_batch(bytes(100_000)))
    await shop.limit("consumer_byte_rate", 60_000)
    options = [report.API.request.struct("options")(*option) for option in (("state", "delayed"), ("limit", "5"))]
    response = await shop.worker.send(report.API, 0, report="queue.jobs", name="shop.jobs", options=options)
    page = orjson.loads(response.json)
    assert (len(page["jobs"]), bool(page["next"])) == (2, True)
