"""What a process knows about work that fails, stands still or is dropped is on the list, until it ends."""

import asyncio
import logging
import re
import shlex
import time
from collections.abc import Callable, Iterable
from typing import Any

import pytest

from redbroker import Connection, Producer, RedBroker, RequestFailed, Retry
from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.problem_rows import Problem
from redbroker.admin.reports.problems import failure_shares
from redbroker.admin.reports.problems.storage_state import StorageState
from redbroker.admin.reports.service_facts import GroupFacts, ServiceFacts
from redbroker.admin.reports.services import build_service_map, load_service_map
from redbroker.app.handlers import due_steps, read_limits
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.base import troubles
from redbroker.base.troubles import Owner, Trouble
from redbroker.cli.services_view import describe_link
from redbroker.engine.health.losses import Loss
from redbroker.engine.reports import key_reports, service_reporter
from redbroker.engine.reports.key_reports import KeyReport, ReportedKey
from redbroker.engine.reports.service_reports import (
    REPORT_BYTES_MAX,
    FailureShare,
    Flow,
    OutboxState,
    SeenReport,
    ServiceReport,
    decode_report,
    encode_report,
)
from redbroker.features.jobs.app import runner as job_runner
from redbroker.features.jobs.rules import timeout_share
from redbroker.security.permissions import Permission
from tests.app.handlers.order.test_waiting_partition import Ordered, Registered
from tests.support.command import own_process
from tests.support.servers import Server
from tests.support.waiting import until

NOW_MS = 10**12
STALL = Trouble(Owner("billing", "orders"), "stall", "stopped", "10.0.0.1 hangs", "Wait.", 30.0, 1)
SHARE = FailureShare("billing", "orders", "bill", "KeyError (shop.py:7 in bill)", 100, 0, 0, 30.0, 25.0)


def list_problems(request: Any = None, age_ms: int = 0, **fields: Any) -> list[Problem]:
    report = ServiceReport("shop", "sdk", "pod:1", {Flow("orders"): 1.0})._replace(**fields)
    facts = ServiceFacts(NOW_MS, frozenset({"orders"}), groups={}, processes=[SeenReport(NOW_MS - age_ms, report)] * 2)
    if report.failures:  # only the reporter of an app has them
        facts = facts._replace(processes=facts.processes[:1])
    return build_service_map(facts, [], request or ReportRequest())["problems"]


def list_headlines(**fields: Any) -> list[str]:
    return [f"{problem['severity']}: {problem['sentence']}" for problem in list_problems(**fields)]


class Reader:
    """A reader who has all permissions but one."""

    def __init__(self, missing: Permission | None = None, hidden_group: str = "") -> None:
        self.allows = lambda permission, name: permission is not missing
        self.sees_group = lambda name: name != hidden_group
        self.sees_topic = lambda name: True


def test_a_trouble_ends_with_its_process_unless_it_ends_by_itself() -> None:
    [problem] = list_problems(troubles=(STALL,))
    assert (problem["kind"], problem["count"], problem["since_ms"]) == ("stalled", 1, NOW_MS - 30_000)
    assert not list_problems(troubles=(STALL,), has_stopped=True)
    dropped = STALL._replace(state="skipped", ends_in_s=100.0)
    assert list_headlines(troubles=(dropped,), age_ms=99_000) == ["warning: Group billing drops work"]
    assert not list_problems(troubles=(dropped,), age_ms=100_000)


def test_a_long_call_hides_no_stall_of_its_group() -> None:
    assert list_headlines(troubles=(STALL._replace(cause=troubles.LONG_CALL), STALL)) == [
        "warning: Group billing has work that stands still",
        "info: Group billing has a call that takes long",
    ]


def test_a_problem_that_covers_the_work_gets_the_reason() -> None:
    [problem] = list_problems(troubles=(STALL._replace(owner=Owner(is_outbox=True)),), outbox=OutboxState(3, 0, 600.0))
    assert problem["kind"] == "outbox"
    assert "10.0.0.1 hangs" in problem["effect"]


def test_old_tables_are_a_problem_of_their_own_that_claims_no_stall() -> None:
    stall = STALL._replace(owner=Owner(is_outbox=True))
    assert sorted(list_headlines(troubles=(stall, stall._replace(cause=troubles.OLD_TABLES)))) == [
        "warning: Service shop needs a migration of its database",
        "warning: The outbox of service shop has work that stands still",
    ]


def test_what_an_outbox_finds_after_a_loss_is_not_covered_by_its_backlog() -> None:
    causes = (troubles.NEW_CLUSTER, troubles.OLDER_LOSS, troubles.RESENT)
    found = tuple(STALL._replace(owner=Owner(is_outbox=True), cause=cause) for cause in causes)
    assert set(list_headlines(troubles=found, outbox=OutboxState(3, 0, 600.0))) == {
        "critical: The outbox of service shop is behind",
        "critical: The outbox of service shop sends nothing, because Redis has a new cluster id",
        "warning: The outbox of service shop cannot repair all that Redis may have lost",
        "info: The outbox of service shop has repaired a loss of Redis",
    }


def test_a_blocked_outbox_is_one_problem() -> None:
    of_app = STALL._replace(owner=Owner())
    of_outbox = STALL._replace(owner=Owner(is_outbox=True))
    assert list_headlines(troubles=(of_app, of_outbox)) == [
        "warning: The outbox of service shop has work that stands still"
    ]
    assert list_headlines(troubles=(of_app,)) == ["warning: Service shop has work that stands still"]


def test_what_a_process_sends_is_not_covered_by_the_problem_of_a_group() -> None:
    lost_send = STALL._replace(owner=Owner(topic="orders"), state="failing")
    problems = list_problems(troubles=(lost_send,), failures=(SHARE._replace(others=50),))
    assert sorted(problem["name"] for problem in problems) == ["billing", "shop"]


def test_the_share_of_a_group_includes_its_healthy_functions() -> None:
    def explain(*shares: FailureShare) -> str:
        report = ServiceReport("shop", "sdk", "pod:1", {}, failures=shares)
        facts = ServiceFacts(NOW_MS, frozenset({"orders"}), groups={}, processes=[SeenReport(NOW_MS, report)])
        problem: Any = {"kind": "dead_letters", "sentence": "", "readers": [{"group": "billing", "topic": "orders"}]}
        problem["name"] = "billing.dlq"
        letters: Any = {"topic": "billing.dlq", "causes": {SHARE.error: 100}}
        failure_shares.explain_failures(facts, [problem], [letters])
        return str(problem["sentence"])

    assert explain(SHARE).startswith(": 100% of the work")
    assert explain(SHARE._replace(others=900)).startswith(": 10% of the work")
    bill = SHARE._replace(succeeded=300, others=500)
    refund = SHARE._replace(function="refund", succeeded=500, others=300)
    assert explain(bill, refund).startswith(": 20% of the work")


def test_a_reader_sees_only_permitted_groups_and_errors() -> None:
    fields: dict[str, Any] = {"troubles": (STALL,), "failures": (SHARE,)}
    assert not list_problems(Reader(hidden_group="billing"), **fields)
    for missing, expected in (
        (None, ["KeyError", "10.0.0.1"]),
        (Permission.DESCRIBE_CLUSTER, ["KeyError"]),
        (Permission.READ_TOPIC, []),
    ):
        problems = list_problems(Reader(missing), **fields)
        assert len(problems) == 2
        assert [text for text in ("KeyError", "10.0.0.1") if text in str(problems)] == expected


def test_the_headline_says_how_much_fails_and_why() -> None:
    error = "mostly with KeyError (shop.py:7 in bill)"
    assert list_headlines(failures=(SHARE,)) == [f"critical: 100% of the work of service shop fails, {error}"]
    of_function = [f"warning: 100% of the work of bill fails, {error}"]
    assert list_headlines(failures=(SHARE._replace(others=50),)) == of_function
    assert list_headlines(failures=(SHARE,), rates={Flow("orders", "shipping"): 5.0}) == of_function
    for twin in (SHARE._replace(failed=9), SHARE._replace(most_s=1.0), SHARE._replace(succeeded=101)):
        assert not list_problems(failures=(twin,))


def list_with_keys(record_counts: list[int], failed_s: int, request: Any = None, **fields: Any) -> list[Problem]:
    """Return the problems of a group in which keys with so many records have failed for `failed_s`."""
    now_ms = round(time.time() * 1000)
    since_ms = now_ms - failed_s * 1000
    keys = [
        ReportedKey("orders", 0, offset, "ann", since_ms, 5, "KeyError", count, False, SHARE.error, len(record_counts))
        for offset, count in enumerate(record_counts)
    ]
    lag: Any = {"lag": sum(record_counts), "lag_s": max(failed_s, 136), "error": None}
    lag |= {"due": lag["lag"], "due_s": lag["lag_s"], "not_due": None, "done": 0}
    group = GroupFacts({"orders": lag}, key_reports={"": KeyReport(len(keys), None, keys)})
    report = ServiceReport("shop", "sdk", "pod:1", {Flow("orders", "billing"): 1.0})._replace(**fields)
    facts = ServiceFacts(now_ms, frozenset({"orders"}), {"billing": group}, processes=[SeenReport(now_ms, report)])
    return build_service_map(facts, [], request or ReportRequest())["problems"]


@pytest.mark.parametrize(
    ("record_counts", "failed_s", "succeeded", "other_rate", "is_critical"),
    [
        pytest.param([42, 42, 42], 76, 0, 0.0, True, id="a bad deploy"),
        pytest.param([42, 42, 42], 3600, 0, 0.0, True, id="a bad deploy, restarted"),
        pytest.param([42, 42, 42], 3, 0, 0.0, False, id="a burst"),
        pytest.param([5], 76, 0, 0.0, False, id="one bad record, and nothing else"),
        pytest.param([42], 76, 84, 0.0, False, id="other keys succeed"),
        pytest.param([2000], 3600, 84, 0.0, False, id="other keys succeed since a restart"),
        pytest.param([3600], 3600, 0, 1.0, False, id="another group succeeds"),
    ],
)
def test_records_behind_a_failed_key_count_as_failing_work(
    record_counts: list[int], failed_s: int, succeeded: int, other_rate: float, is_critical: bool
) -> None:
    share = SHARE._replace(failed=len(record_counts), succeeded=succeeded, window_s=min(failed_s, 76), most_s=0.0)
    rates = {Flow("orders", "billing"): 1.0, Flow("orders", "shipping"): other_rate}
    problems = list_with_keys(record_counts, failed_s, failures=(share,), rates=rates)
    critical = [problem["sentence"] for problem in problems if problem["severity"] == "critical"]
    assert critical == ([f"100% of the work of service shop fails, mostly with {SHARE.error}"] if is_critical else [])
    [of_keys] = [problem for problem in problems if problem["kind"] == "waiting_keys"]
    assert f"{sum(record_counts):,} messages of orders wait" in of_keys["effect"]


@pytest.mark.parametrize("failed_s", [3, 76])
def test_waiting_keys_name_their_error_without_a_share(failed_s: int) -> None:
    assert SHARE.error in str(list_with_keys([2, 2], failed_s))
    assert "KeyError" not in str(list_with_keys([2, 2], failed_s, Reader(Permission.READ_TOPIC)))


@pytest.mark.parametrize("others", [0, 50])
def test_advice_is_given_once(others: int) -> None:
    retried = STALL._replace(state="failing", remedy="Fix its error. The next attempts follow by themselves.")
    [problem] = list_problems(troubles=(retried,), failures=(SHARE._replace(others=others),))
    assert problem["remedy"].count("Fix") == 1
    assert "The next attempts" in problem["remedy"]
    assert ("roll that back" in problem["remedy"]) == (not others)


def test_a_report_stays_small_and_a_malformed_row_is_left_out() -> None:
    long_stall = STALL._replace(reason="\udc80語" * 5_000)
    report = ServiceReport("shop", "sdk", "", {}, troubles=(long_stall,) * 50, failures=(SHARE,) * 50)
    text = encode_report(report)
    assert len(text) <= REPORT_BYTES_MAX
    decoded = decode_report(text)
    assert decoded and decoded.troubles and decoded.failures[0] == SHARE
    decoded = decode_report(text.replace(b"30.0", b'"long"'))
    assert decoded and not decoded.troubles and not decoded.failures


# --- with real apps --------------------------------------------------------------------------------------------------


@pytest.fixture
def app(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> RedBroker:
    monkeypatch.setattr(service_reporter, "FIRST_LOOK_S", 0.05)
    monkeypatch.setattr(service_reporter, "LOOK_S", 0.1)
    for module in (troubles, failure_shares, service_reporter):
        monkeypatch.setattr(module, "LASTING_S", 0.3)
    return RedBroker(valkey.url, service_name="shop", group_initial_rebalance_delay_ms=0)


async def wait_for(server: Server, kind: str, is_expected: Callable[[Any], object] = bool, name: str = "") -> Any:
    """Return the problem of this kind, or None, when that is as expected."""
    deadline_s = time.monotonic() + 30
    async with Connection(server.url) as connection:
        engine: Any = connection.engine
        while time.monotonic() < deadline_s:
            problems = (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))["problems"]
            problem = next((row for row in problems if row["kind"] == kind and name in ("", row["name"])), None)
            if is_expected(problem):
                return problem
            await asyncio.sleep(0.1)
    raise AssertionError(problems)


@pytest.mark.slow
async def test_a_job_that_fails_for_ever_is_logged_and_listed_until_its_fix(
    app: RedBroker, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    states = {}

    @app.queue("timers", retry=Retry(attempts=None, backoff_s=0.05, backoff_max_s=0.1)).function
    async def cancel() -> None:
        states["canceled"]

    async with app:
        await cancel.send()
        problem = await wait_for(valkey, "failing")
        assert problem["sentence"] == "Queue timers has work that keeps failing"
        assert "KeyError: 'canceled' (test_troubles.py:" in problem["effect"]
        states["canceled"] = True
        await wait_for(valkey, "failing", lambda problem: problem is None)
    [error] = [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]
    assert "has failed 5 times" in error


@pytest.mark.slow
async def test_failing_jobs_are_counted_and_the_advice_runs_them(app: RedBroker, valkey: Server) -> None:
    attempts = [0, 0, 0]
    delivered = set()

    class LongLastDelay(Retry):
        def pause_s(self, attempt: int) -> float:
            return 0.1 if attempt < 5 else 600.0

    @app.queue("hooks", retry=LongLastDelay(attempts=None)).function
    async def deliver(number: int) -> None:
        attempts[number] += 1
        if attempts[number] <= 5:
            raise KeyError(number)
        delivered.add(number)

    async def run(line: str) -> Any:
        return await asyncio.to_thread(own_process, *shlex.split(line), "--yes", "--storage", valkey.url)

    async def load_link() -> Any:
        async with Connection(valkey.url) as connection:
            engine: Any = connection.engine
            links = (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))["links"]
        return next(link for link in links if link["group"] == "hooks")

    async with app:
        for number in range(3):
            await deliver.send(number)
        await until(lambda: attempts == [5, 5, 5])
        await asyncio.sleep(1)
        problem = await wait_for(valkey, "failing")
        assert "Queue hooks has 3 unfinished jobs" in problem["effect"]
        assert re.fullmatch(r"3 running or not due; oldest job sent [1-9].* ago", describe_link(await load_link()))
        [advice] = re.findall("`redbroker (queue run .*?)`", problem["remedy"])
        for words in ("try-now hooks --all", "give-up hooks --all", "give-up hooks hooks:0:0"):
            refusal = await run(f"group {words}")
            assert refusal.code == 1
            assert advice in refusal.err
        assert not delivered
        assert (await run(advice)).code == 0
        await until(lambda: len(delivered) == 3)


@pytest.mark.slow
@pytest.mark.parametrize("result", [True, False], ids=["requests", "jobs"])
async def test_a_service_whose_work_all_fails_is_critical(app: RedBroker, valkey: Server, result: bool) -> None:
    prices = app.queue("prices", value=str, retry=Retry(on=()), dlq=None)

    @prices.worker()
    async def find_price(product: str) -> None:
        raise RuntimeError("no column")

    async with app:
        for _ in range(20):
            await prices.send("apple", result=result)
            await asyncio.sleep(0.05)
        problem = await wait_for(valkey, "failing")
        assert problem["severity"] == "critical"
        assert problem["sentence"].startswith("100% of the work of service shop fails, mostly with RuntimeError (test_")
        await wait_for(valkey, "dropped", lambda problem: (problem is None) == result)  # a request gets its error


@pytest.mark.slow
async def test_expired_jobs_are_listed_without_an_alarm(app: RedBroker, valkey: Server) -> None:
    @app.queue("codes", expires="1ms").function
    async def mail() -> None: ...

    async with app:
        await asyncio.gather(*(mail.send() for _ in range(20)))
        problem = await wait_for(valkey, "dropped")
        assert (problem["name"], problem["severity"]) == ("codes", "info")
        assert "expired" in problem["effect"]


@pytest.mark.slow
async def test_requests_that_fail_or_time_out_are_listed_and_answers_are_not(
    app: RedBroker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(timeout_share, "LASTING_S", 0.0)
    unread = app.queue("unread", value=str)

    @app.queue("prices", answers=(KeyError,)).function
    async def find_price(product: str) -> float:
        return 1 / {"bug": 0}[product]

    async with app:
        with pytest.raises(KeyError):
            await find_price.request("plum")
        with pytest.raises(RequestFailed):
            await find_price.request("bug")
        problem = await wait_for(valkey, "dropped")
        assert (problem["sentence"], problem["severity"]) == ("Queue prices has requests that fail", "warning")
        assert re.search(r"ZeroDivisionError.*test_troubles.py:\d+ in find_price.* 1 request\b", problem["effect"])
        await asyncio.gather(*(unread.request("", timeout=0.3) for _ in range(5)), return_exceptions=True)
        problem = await wait_for(valkey, "dropped", name="unread")
        assert "5 of 5 recent requests" in problem["effect"]
        assert "No worker had begun it" in problem["effect"]


def test_expired_jobs_do_not_soften_other_losses() -> None:
    lost = STALL._replace(state="skipped")
    problems = list_problems(troubles=(lost._replace(cause=troubles.EXPIRED), lost))
    assert [problem["severity"] for problem in problems] == ["warning", "info"]
    assert len({problem["id"] for problem in problems}) == 2


@pytest.mark.slow
async def test_a_partition_that_is_read_no_further_is_named(
    app: RedBroker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(read_limits, "WAITING_RECORDS_MAX", 20)
    monkeypatch.setattr(read_limits, "AHEAD_RECORDS_MAX", 20)
    prices = {}
    orders = app.topic("orders", key=str, value=str, partitions=1)

    @orders.subscribe(group="billing", retry=Retry(attempts=None, keep_order=True, backoff_s=0.1, backoff_max_s=0.1))
    async def bill(order: str) -> None:
        prices[order]

    async with app:
        for _ in range(30):
            await orders.send("tea", key="ann")
        assert "all keys of partition orders:0 wait" in (await wait_for(valkey, "stalled"))["effect"]
        prices["tea"] = 1
        await wait_for(valkey, "stalled", lambda problem: problem is None)


@pytest.mark.slow
async def test_waiting_keys_have_their_share_and_keep_their_number_after_a_stop(
    app: RedBroker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_reports, "LASTING_MS", 0)
    monkeypatch.setattr(service_reporter, "REFRESH_S", 0.2)
    monkeypatch.setattr("redbroker.admin.reports.problems.waiting_work.KEY_WAIT_S", 0.0)

    @app.topic("orders", partitions=1).subscribe(group="billing", retry=Retry(attempts=None, keep_order=True))
    async def bill(order: bytes) -> None:
        raise KeyError("IT")

    async with app, Producer(valkey.url) as producer:
        await asyncio.gather(*(producer.send("orders", b"1", key=b"%d" % number) for number in range(70)))
        headline = "Group billing has 70 waiting keys: 100% of the work that is tried fails, mostly with KeyError (test"
        await wait_for(valkey, "waiting_keys", lambda problem: problem and problem["sentence"].startswith(headline))
    assert (await wait_for(valkey, "waiting_keys"))["count"] == 70


@pytest.mark.slow
async def test_a_bad_deploy_with_few_keys_is_critical(
    app: RedBroker, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_reports, "LASTING_MS", 0)
    monkeypatch.setattr(service_reporter, "REFRESH_S", 0.2)
    orders = app.topic("orders", key=str, value=str, partitions=2)

    @orders.subscribe(group="billing", retry=Retry(attempts=None, keep_order=True))
    async def bill(order: str) -> None:
        raise KeyError("IT")

    async with app:
        await asyncio.gather(*(orders.send("tea", key=str(number % 3)) for number in range(126)))
        problem = await wait_for(valkey, "failing")
        assert problem["severity"] == "critical"
        assert problem["sentence"].startswith("100% of the work of service shop fails, mostly with KeyError (test_")


@pytest.mark.slow
async def test_an_outage_names_its_function_and_keeps_its_beginning_at_a_restart(
    app: RedBroker, valkey: Server
) -> None:
    events = app.topic("events", key=str, value=Registered | Ordered, partitions=1)
    group = events.group("crm", retry=Retry(outage_on=(ConnectionError,)))

    @group.on(Ordered)
    async def order(event: Ordered) -> None: ...

    @group.on(Registered)
    async def register(event: Registered) -> None:
        raise ConnectionRefusedError("no CRM")

    async with app:
        await events.send(Registered(1), key="ann")
        first = await wait_for(valkey, "outage")
        assert first["effect"].startswith("Calls fail in register:")
        await asyncio.sleep(1.5)
    async with app:
        assert (await wait_for(valkey, "outage"))["since_ms"] == pytest.approx(first["since_ms"], abs=1_000)


@pytest.mark.slow
async def test_one_bad_endpoint_is_no_critical_outage_and_does_not_end_by_other_successes(
    app: RedBroker, valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    hooks = app.topic("hooks", key=str, value=str, partitions=1)
    hangs = asyncio.Event()

    @hooks.subscribe(
        group="hooks", retry=Retry(keep_order=True, outage_on=(TimeoutError,)), parallel_by_key=4, drain_s=0
    )
    async def call(url: str) -> None:
        if url == "bad":
            if hangs.is_set():
                await asyncio.Event().wait()
            raise TimeoutError

    async with app:
        await hooks.send("bad", key="bad")
        await until(lambda: "waits for the end of an outage" in caplog.text)
        assert (await wait_for(valkey, "outage"))["severity"] == "critical"  # nothing shows yet that it is only one
        hangs.set()
        for number in range(20):
            await hooks.send("good", key=str(number))
        problem = await wait_for(valkey, "outage", lambda problem: problem and problem["severity"] == "warning")
        assert "give-up" in problem["remedy"]
        assert "has ended" not in caplog.text


@pytest.mark.slow
async def test_an_outage_stays_critical_if_a_few_calls_do_not_need_the_server(app: RedBroker, valkey: Server) -> None:
    orders = app.topic("orders", key=str, value=int, partitions=1)
    free_orders = []

    @orders.subscribe(group="payments", retry=Retry(outage_on=(ConnectionError,)), parallel_by_key=4, drain_s=0)
    async def charge(price: int) -> None:
        if price:
            raise ConnectionError
        free_orders.append(price)

    async with app:
        await orders.send(10, key="ann")
        await wait_for(valkey, "outage")
        await orders.send(0, key="bob")
        await until(lambda: free_orders)
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(6):  # longer than the time between two reports
                await wait_for(valkey, "outage", lambda problem: problem["severity"] != "critical")


@pytest.mark.slow
async def test_a_long_call_needs_no_person_until_it_is_stuck(
    app: RedBroker, valkey: Server, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(due_steps, "LONG_CALL_S", 0.5)
    monkeypatch.setattr(due_steps, "STALLED_S", 0.5)
    videos = app.topic("videos", value=str, partitions=1)

    @videos.subscribe(group="encoder", stuck_after_s=6, drain_s=0)
    async def encode(video: str) -> None:
        await asyncio.Event().wait()

    async with app:
        await videos.send("holiday")
        long_call = await wait_for(valkey, "stalled")
        assert (long_call["severity"], long_call["name"]) == ("info", "encoder")
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]
        await wait_for(valkey, "stalled", lambda problem: problem and problem["severity"] == "warning")


@pytest.mark.slow
@pytest.mark.parametrize("is_async", [True, False], ids=["async", "in a thread"])
async def test_jobs_that_wait_for_memory_in_a_send_are_named(
    app: RedBroker, valkey: Server, monkeypatch: pytest.MonkeyPatch, is_async: bool
) -> None:
    monkeypatch.setattr(job_runner, "SEND_LIMIT_S", 0.5)
    mails = app.queue("mails", value=str)
    queue = app.queue("reports", retry=Retry(on=()))
    is_done = False

    @queue.function
    async def notify() -> None:
        while not is_done:
            await mails.send("done")
            await asyncio.sleep(0.05)

    @queue.function
    def notify_in_thread() -> None:
        while not is_done:
            mails.blocking.send("done")
            time.sleep(0.05)

    async with app:
        await (notify if is_async else notify_in_thread).send()
        await until(lambda: app.health()["queues"][0]["running"])
        valkey.command("SETRANGE", "filler", 40_000_000, "x")
        used_bytes = int(re.findall(r"used_memory:(\d+)", str(valkey.command("INFO", "memory")))[0])
        valkey.command("CONFIG", "SET", "maxmemory", int(used_bytes / 0.97))
        try:
            problem = await wait_for(valkey, "stalled")
        finally:
            is_done = True
            valkey.command("CONFIG", "SET", "maxmemory", 0)
        assert problem["sentence"] == "Queue reports has work that stands still"
        await wait_for(valkey, "stalled", lambda problem: problem is None)


@pytest.mark.slow
@pytest.mark.virtual_time
async def test_after_a_restart_only_new_records_show_that_all_work_fails(valkey: Server) -> None:
    def build_app() -> RedBroker:
        app = RedBroker(valkey.url, service_name="shop")

        @app.topic("orders", key=str, value=str, partitions=1).subscribe(group="billing")
        async def bill(country: str) -> None:
            if country == "IT":
                raise KeyError(country)

        return app

    async def send_and_list(app: RedBroker, country: str, keys: Iterable[int]) -> set[tuple[str, str]]:
        for key in keys:
            await app.send("orders", country, key=str(key))
        await asyncio.sleep(70)
        engine: Any = app.connection.engine
        problems = (await load_service_map(engine, ADMIN_EXTENSIONS, ReportRequest()))["problems"]
        return {(problem["kind"], problem["severity"]) for problem in problems}

    async with build_app() as app:
        for key in [*range(16)] * 2:
            await app.send("orders", "IT", key=str(key))
        await send_and_list(app, "DE", range(100, 140))
    async with build_app() as app:
        for new_keys in ([], [200]):  # one new failure does not make the old ones count
            problems = await send_and_list(app, "IT", new_keys)
            assert "waiting_keys" in dict(problems)
            assert "failing" not in dict(problems)
        assert ("failing", "critical") in await send_and_list(app, "IT", range(300, 316))


@pytest.mark.parametrize(
    ("ages_s", "is_repaired"),
    [
        ({troubles.RESENT: 9}, True),
        ({}, False),  # the sender has no outbox
        ({troubles.RESENT: 600}, False),  # that was an earlier loss
        ({troubles.RESENT: 9, troubles.OLDER_LOSS: 9}, False),
    ],
)
def test_a_loss_says_which_outboxes_have_repaired_it(ages_s: dict[str, int], is_repaired: bool) -> None:
    trouble = Trouble(Owner(is_outbox=True), "", "failing", "Redis has lacked events", "", 900.0, 2, ends_in_s=3000)
    reported = tuple(trouble._replace(cause=cause, reason_age_s=age_s) for cause, age_s in ages_s.items())
    report = ServiceReport("shop", "sdk", "pod:1", {Flow("orders"): 1.0}, troubles=reported)
    facts = ServiceFacts(NOW_MS, frozenset({"orders"}), groups={}, processes=[SeenReport(NOW_MS, report)])
    storage = StorageState(losses=[Loss("orders", 0, offset=0, records=2, time_ms=NOW_MS - 8_000)])
    [problem, *_] = build_service_map(facts, [], ReportRequest(), storage)["problems"]
    assert (problem["kind"], problem["severity"]) == ("records_lost", "critical")
    assert problem["sentence"].endswith("those from the outbox of service shop are sent again") == is_repaired
    assert problem["remedy"].startswith("Only records that were sent without an outbox") == is_repaired
