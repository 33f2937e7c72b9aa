"""Records that look done, or like dead letters, but are not."""

import asyncio

import pytest

from redbroker import Context, RedBroker, Retry
from redbroker.admin.dead_letters.resending import Selection, resend
from redbroker.admin.dead_letters.senders import RedisSender
from redbroker.admin.over_redis import OverRedis
from redbroker.admin.repeats import ORDER_WARNING, check_reruns, check_resend
from redbroker.admin.trace.outcomes import MAYBE_HANDLED_AGAIN, NOT_COMMITTED, WAITS_AGAIN
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.cli.trace_view import _render_outcome
from redbroker.features.jobs.admin.queue_removal import empty_queue
from redbroker.features.schemas.admin.schema_values import SchemaValues
from redbroker.settings.config import Settings
from tests.admin.trace.test_timeline import build_shop, list_states
from tests.admin.trace.tracing import trace
from tests.support.servers import Server

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def build_mailer(url: str) -> RedBroker:
    app = RedBroker(url)

    @app.queue("mails", value=str, retry=Retry(1), partitions=1).worker()
    async def deliver(mail: str) -> None:
        if mail == "bad":
            raise ValueError("no address")

    return app


async def test_only_the_jobs_that_were_emptied_are_cancelled(valkey: Server) -> None:
    sender = RedBroker(valkey.url)
    mails = sender.queue("mails", value=str, partitions=1)
    async with sender.sending():
        cluster = OverRedis(sender.connection.engine, ADMIN_EXTENSIONS)
        for is_emptied in (True, False, True, False):
            await mails.send("hello", key="7")
            if is_emptied:
                assert await empty_queue(cluster, "mails") == 1
            async with build_mailer(valkey.url):
                await asyncio.sleep(10)
        assert list_states(await trace(cluster, "7")) == [{"mails": "cancelled"}, {"mails": "done"}] * 2


@pytest.mark.parametrize("deleted_topic", ["mails.dlq", "orders.billing.retry-1"])
async def test_a_deleted_topic_with_failures_is_noted(valkey: Server, deleted_topic: str) -> None:
    app = build_mailer(valkey.url)

    @app.topic("orders", value=str, partitions=1).subscribe(
        group="billing", retry=Retry(3, backoff_s=200, keep_order=False)
    )
    async def bill(order: str) -> None:
        raise ValueError("no card")

    async with app:
        await app.send("mails", "bad", key=b"7")
        await app.send("orders", "bad", key=b"7")
        await asyncio.sleep(10)
    operator = RedBroker(valkey.url)
    async with operator.sending():
        cluster = OverRedis(operator.connection.engine, ADMIN_EXTENSIONS)
        assert (await trace(cluster, "7")).notes == []
        await operator.connection.engine.topics.delete(deleted_topic)
        [note] = (await trace(cluster, "7")).notes
    assert note.startswith(f"The topic {deleted_topic} was deleted.")


async def test_a_corrected_record_is_not_done_because_another_one_was_repaired(valkey: Server) -> None:
    operator = RedBroker(valkey.url)
    async with operator.sending():
        cluster = OverRedis(operator.connection.engine, ADMIN_EXTENSIONS)
        async with build_shop(valkey.url) as shop:
            await shop.send("orders", "bad", key=b"6")
            await shop.send("orders", "bad", key=b"7")
            await asyncio.sleep(5)
            letters = cluster.get_topics()["orders.dlq"]
            repair = Selection(positions={(0, 0)}, only_failed_group=True)
            await resend(RedisSender(operator.connection, ADMIN_EXTENSIONS, letters), repair)
            await asyncio.sleep(120)
        await resend(
            RedisSender(operator.connection, ADMIN_EXTENSIONS, letters),
            Selection(positions={(0, 1)}, corrected=b"good"),
        )
        timeline = await trace(cluster, "7")
    assert [states["billing"] for states in list_states(timeline)] == ["resent", "waiting"]
    assert timeline.lines[0].outcomes[0].detail == "It was resent with a corrected value, as orders:0:2."


@pytest.mark.parametrize("alert", ["bad", "an order has failed"])
@pytest.mark.parametrize(("attempts", "state"), [(1, "dead"), (2, "retrying")])
async def test_passed_on_headers_of_a_dead_letter_make_a_record_of_its_own(
    valkey: Server, alert: str, attempts: int, state: str
) -> None:
    app = build_shop(valkey.url)
    alerts = app.topic("alerts", value=str, partitions=1)

    @app.topic("orders.dlq", value=str, partitions=1).subscribe(group="alerter")
    async def forward(order: str, ctx: Context) -> None:
        await asyncio.sleep(0.01)  # a trace orders its lines by time
        await ctx.send(alerts, alert, key=ctx.key, headers=ctx.headers)

    @alerts.subscribe(group="pager", retry=Retry(attempts, backoff_s=200, keep_order=False), dlq="alerts.dlq")
    async def page(text: str) -> None:
        raise ValueError("no phone")

    async with app:
        await app.send("orders", "bad", key=b"7")
        await asyncio.sleep(10)
        cluster = OverRedis(app.connection.engine, ADMIN_EXTENSIONS)
        timeline = await trace(cluster, "7")
        topic = cluster.get_topics()["alerts"]
        record = timeline.lines[1].record
        findings = await check_reruns(cluster, ["pager"], topic, 0, record, may_read=cluster.is_readable)
    assert (findings["pager"].refusal, bool(findings["pager"].repeats)) == ("", state == "retrying")
    assert list_states(timeline) == [{"billing": "dead", "stock": "done"}, {"pager": state}]
    order_line, alert_line = timeline.lines
    assert order_line.outcomes[0].dead_letter == ("orders.dlq", 0, 0)
    rows = [
        row.plain.strip() for row in _render_outcome(alert_line, alert_line.outcomes[0], 0, SchemaValues(Settings()))
    ]
    assert ("repair: redbroker group rerun pager alerts 0:0" in rows) == (state == "dead")


@pytest.mark.parametrize("is_noted", [False, True])
async def test_a_dead_letter_behind_a_waiting_record_may_be_handled_again_unless_the_commit_notes_it(
    valkey: Server, monkeypatch: pytest.MonkeyPatch, is_noted: bool
) -> None:
    if not is_noted:
        monkeypatch.setattr("redbroker.app.handlers.commit.done_notes.DoneNotes._may_write", lambda *_: False)
    errors = {"before": KeyError, "slow": ValueError, "behind": KeyError}
    successes = []

    def build_service() -> RedBroker:
        app = RedBroker(valkey.url)
        retry = Retry(3, backoff_s=200, on=(ValueError,), keep_order=True)

        @app.topic("orders", value=str, partitions=1).subscribe(group="billing", retry=retry, dlq="orders.dlq")
        async def bill(order: str) -> None:
            if order in errors:
                raise errors[order]
            successes.append(order)

        return app

    operator = RedBroker(valkey.url)
    async with operator.sending():
        cluster = OverRedis(operator.connection.engine, ADMIN_EXTENSIONS)

        async def examine() -> tuple[str, int, int]:
            """Return the detail of the record `behind`, and the numbers of notes and repeats before a resend."""
            await cluster.reload_topics()
            [unaffected] = (await trace(cluster, "before")).lines[0].outcomes
            [outcome] = (await trace(cluster, "behind")).lines[0].outcomes
            assert (unaffected.state, unaffected.detail, outcome.state) == ("dead", "", "dead")
            letters = cluster.get_topics()["orders.dlq"]
            selection = Selection(only_failed_group=True)
            findings = await check_resend(cluster, letters, selection, may_read=cluster.is_readable)
            findings.notes.remove(ORDER_WARNING)
            assert all(outcome.detail in note for note in findings.notes)
            return outcome.detail, len(findings.notes), len(findings.repeats)

        async with build_service() as service:
            for order in errors:
                await service.send("orders", order, key=order.encode())
            await asyncio.sleep(10)
            assert await examine() == (("", 0, 0) if is_noted else (NOT_COMMITTED, 1, 0))
        assert await examine() == (("", 0, 0) if is_noted else (WAITS_AGAIN, 0, 1))
        errors.clear()
        async with build_service():
            await asyncio.sleep(200)  # the backoff outlasts the restart
        assert successes == (["slow"] if is_noted else ["behind", "slow"])
        assert await examine() == (("", 0, 0) if is_noted else (MAYBE_HANDLED_AGAIN, 1, 0))


async def test_a_job_that_has_expired_is_neither_done_nor_cancelled(valkey: Server) -> None:
    sender = RedBroker(valkey.url)
    mails = sender.queue("mails", value=str, partitions=1)
    async with sender.sending():
        await mails.send("late", key="7", expires="1s", result=True)
        await mails.send("late", key="7", expires="1s")
        await mails.send("in time", key="7", expires="30s", result=True)
        await mails.send("in time", key="7", expires="1h")
        await asyncio.sleep(3)
        async with build_mailer(valkey.url):
            await asyncio.sleep(40)
        timeline = await trace(OverRedis(sender.connection.engine, ADMIN_EXTENSIONS), "7")
    assert [states["mails"] for states in list_states(timeline)] == ["expired", "unknown", "done", "done"]
