"""`app.test()` works while freezegun has stopped the time."""

import asyncio
import datetime

import freezegun
import pytest

from redbroker import Context, RedBroker, Retry

pytestmark = pytest.mark.slow


FROZEN = datetime.date(2026, 3, 1)


def build_app(dates: list[datetime.date]) -> RedBroker:
    """Return an app with a handler that is retried, a stream and a job function. The last notes today's date."""
    app = RedBroker(application_id="shop", linger_ms=5)
    app.stream("invoices", value=int).map(lambda cents: cents + 1).to("totals")

    @app.queue("mails").function
    def remind() -> None:
        dates.append(datetime.date.today())

    @app.topic("orders", value=int).subscribe(group="billing", to="invoices", retry=Retry(attempts=2))
    async def bill(cents: int, ctx: Context) -> int:
        await asyncio.sleep(0.001)
        if ctx.attempt == 1:
            raise ConnectionError
        await remind.options(delay="1m").send()
        return cents

    return app


@pytest.mark.parametrize("options", [{}, {"tick": True}, {"real_asyncio": True}], ids=str)
def test_a_test_without_async_runs_within_a_freeze(options: dict[str, bool]) -> None:
    dates: list[datetime.date] = []
    with freezegun.freeze_time(FROZEN, **options), build_app(dates).test() as t:
        t.send("orders", 5)
        t.advance("1h")
        assert t.sent("totals") == [b"6"]
        assert t.failures
    assert dates == [FROZEN]


def test_a_freeze_can_begin_move_and_end_within_a_test() -> None:
    dates: list[datetime.date] = []
    with build_app(dates).test() as t:
        with freezegun.freeze_time(FROZEN) as frozen:
            t.send("orders", 5)
            frozen.tick(datetime.timedelta(days=1))
            t.advance("1h")
        t.send("orders", 7)
        t.advance("1h")
        assert sorted(t.sent("totals")) == [b"6", b"8"]
        assert t.failures
    assert dates[0] == FROZEN + datetime.timedelta(days=1)
    assert len(dates) == 2


def test_an_async_test_runs_within_a_freeze_and_its_loop_gets_its_clock_back() -> None:
    dates: list[datetime.date] = []

    async def run_test() -> None:
        loop = asyncio.get_running_loop()
        frozen_s = loop.time()
        async with build_app(dates).test() as t:
            await t.send("orders", 5)
            await t.advance("1h")
            assert t.failures
        assert loop.time() == frozen_s

    with freezegun.freeze_time(FROZEN):
        asyncio.run(run_test())
    assert dates == [FROZEN]
