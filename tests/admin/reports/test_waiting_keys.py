"""Keys that wait for a fix are one problem, whichever process has them."""

import time

import pytest

from redbroker import Connection, RedBroker, Retry
from redbroker.admin.giving_up import find_waiting_key
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.groups import load_snapshot
from redbroker.admin.reports.problems import waiting_work
from redbroker.admin.reports.waiting_keys import NO_MEMBER, _drop_moved_keys, load_lasting_reports, summarize_keys
from redbroker.app.handlers import key_reporter
from redbroker.app.wiring.engine import open_engine
from redbroker.base.errors import value_or_raise
from redbroker.engine.reports import key_reports
from redbroker.engine.reports.key_reports import NAME_SUFFIX, KeyReport, ReportedKey, encode_key_report
from redbroker.settings.config import Settings
from tests.admin.reports.problems.test_left_behind import find
from tests.support.group_positions import append_records, commit_position
from tests.support.servers import Server
from tests.support.unread import join
from tests.support.waiting import until


def build_shop(url: str, *, is_fixed: bool = False) -> RedBroker:
    app = RedBroker(url)
    retry = Retry(attempts=10_000, backoff_s=0.2, keep_order=True)

    @app.topic("orders", key=str, value=int, partitions=2).subscribe(group="shop", retry=retry, dlq="orders.dlq")
    async def ship(number: int) -> None:
        if not is_fixed:
            raise KeyError(number)

    return app


@pytest.mark.slow
async def test_the_problem_outlasts_deploys_and_ends_with_the_fix(
    valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_reports, "LASTING_MS", 500)
    monkeypatch.setattr(waiting_work, "KEY_WAIT_S", 0.5)
    monkeypatch.setattr(key_reporter, "REFRESH_S", 0.05)
    async with Connection(valkey.url) as connection:

        async def count_reporters(key_count: int = 1) -> int:
            """Return how many members have reported at least so many keys, all of which need a fix."""
            count = 0
            for name, stored in (await connection.engine.activity.read("shop", "outages")).items():
                report = key_reports.decode_key_report(stored.text)
                if report and "former" not in name and report.key_count >= key_count:
                    count += all(key.needs_fix(stored.time_ms - 500) for key in report.oldest)
            return count

        async def assert_problem() -> None:
            [problem] = await find(connection)
            assert (problem["id"], problem["count"]) == ("waiting_keys:shop", 2)
            assert (problem["since_ms"] or 0) < failed_ms

        async def is_shared() -> bool:
            await assert_problem()
            return await count_reporters() == 2

        async def has_ended() -> bool:
            return not await find(connection)

        async with build_shop(valkey.url) as app:
            for partition in range(2):
                await app.send("orders", 1, key=f"k{partition}", partition=partition)
            await until(lambda: count_reporters(key_count=2))
            failed_ms = time.time() * 1000
            async with build_shop(valkey.url):
                await until(is_shared)
            await assert_problem()
        await assert_problem()
        async with build_shop(valkey.url, is_fixed=True):
            await until(has_ended)


KEY = ReportedKey("orders", 0, 7, "ann", 1_000, 3, "KeyError", 1, is_outage=False, cause="KeyError", cause_count=1)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_records", "count"),
    [([(0, 0)], 1), ([(0, 0), (1, 0)], 2), ([(0, 1)], 2), ([(1, 0)], 2)],
    ids=["the same record", "the same and another", "another offset", "another partition"],
)
async def test_a_record_that_two_members_report_counts_once(
    valkey: Server, other_records: list[tuple[int, int]], count: int
) -> None:
    """A member still lists the keys of a partition that has moved away, until its next report."""
    async with Connection(valkey.url) as connection, build_shop(valkey.url) as app, build_shop(valkey.url):

        async def describe() -> dict:
            return await load_snapshot(connection.engine, ReportRequest("shop"))

        async def is_shared() -> bool:
            snapshot = await describe()
            if snapshot is None:  # no member has joined yet
                return False
            return len({row["member"] for row in snapshot["partitions"]} - {None}) == 2

        async def is_waiting() -> bool:
            return bool((await describe())["waiting_keys"])

        await until(is_shared)
        await app.send("orders", 1, key="ann", partition=0)
        await until(is_waiting)
        snapshot = await describe()
        [row] = snapshot["waiting_keys"]
        [other_member] = {partition["member"] for partition in snapshot["partitions"]} - {row["member"]}
        since_ms = row["since_ms"] - 3_600_000
        key = KEY._replace(since_ms=since_ms, cause=row["cause"], cause_count=len(other_records))
        keys = [key._replace(partition=partition, offset=offset) for partition, offset in other_records]
        report = encode_key_report(KeyReport(len(keys), "orders.dlq", keys))
        await connection.engine.store_group_reports("shop", "outages", {other_member + NAME_SUFFIX: report})

        [problem] = await find(connection)
        assert (problem["id"], problem["count"]) == ("waiting_keys:shop", count)
        assert problem["since_ms"] == pytest.approx(since_ms, abs=60_000)
        snapshot = await describe()
        assert snapshot["waiting_key_count"] == count
        assert [listed["cause_keys"] for listed in snapshot["waiting_keys"]] == [count] * count
        # A request to give the record up goes to the member of its row.
        assert find_waiting_key(snapshot, "orders", 0, 0)["member"] == row["member"]


def test_unlisted_keys_still_count_when_the_listed_ones_have_moved() -> None:
    new_report = KeyReport(1, None, [KEY._replace(since_ms=2_000)])
    assert _drop_moved_keys({"old": KeyReport(1, None, [KEY]), "new": new_report}) == {"new": new_report}
    reports = _drop_moved_keys({"old": KeyReport(60, None, [KEY]), "new": new_report})
    assert reports["old"].key_count >= 59


def test_each_key_counts_in_one_topic() -> None:
    report = KeyReport(60, None, [KEY, KEY._replace(topic="refunds")])
    summaries = [summarize_keys([report], [topic]) for topic in ("orders", "refunds", "mails")]
    assert [summary and summary["count"] for summary in summaries] == [59, 1, None]


def test_neither_a_short_retry_nor_an_outage_needs_a_fix() -> None:
    assert KEY.needs_fix(60_000)
    assert not KEY.needs_fix(5_000)
    assert not KEY._replace(is_outage=True).needs_fix(60_000)


async def test_the_key_of_an_earlier_member_waits_only_until_its_record_is_done(valkey: Server) -> None:
    async with open_engine(Settings(storage_url=valkey.url)) as engine:
        await engine.topics.create("orders", 1)
        await append_records(engine, 10)
        await commit_position(engine, [2], end=10, form="metadata")
        await join(engine)
        keys = [
            ReportedKey("orders", 0, offset, "bob", 1_000, 3, "KeyError", 1, False, "cause", 2) for offset in (2, 5)
        ]
        await engine.activity.store(
            "billing", "outages", {"gone" + NAME_SUFFIX: encode_key_report(KeyReport(2, None, keys))}
        )
        [group_lag] = await engine.lags.read(["billing"])
        reports = await load_lasting_reports(engine, "billing", value_or_raise(group_lag), member_ids=())
    assert [key.offset for key in reports[NO_MEMBER].oldest] == [2]
