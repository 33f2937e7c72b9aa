"""A changed `application_id` does not send the same results again."""

import pytest

from redbroker import RedBroker
from redbroker.base.errors import KafkaError
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]


def build_app(url: str, application_id: str, *, output: str = "totals", only_large: bool = False) -> RedBroker:
    app = RedBroker(url, application_id=application_id)
    app.topic("fees", key=str, value=int, partitions=1)
    fees = app.stream("fees")
    chosen = fees.filter(lambda fee: fee > 100) if only_large else fees.filter(lambda fee: fee != 0)
    chosen.repartition().to(output)
    return app


async def run(app: RedBroker) -> None:
    async with app:
        await app.send("fees", 500, key="ann")
        await until(lambda: app.health()["streams"]["commits"])


async def test_the_same_streams_under_a_new_id_are_refused_at_each_start(valkey: Server) -> None:
    await run(build_app(valkey.url, "books"))
    for start in (build_app(valkey.url, "ledger").sending(), build_app(valkey.url, "ledger")):
        with pytest.raises(KafkaError, match=r"to totals again.*keep application_id='books'.*streams delete books"):
            async with start:
                pass


async def test_other_results_or_other_functions_start(valkey: Server) -> None:
    await run(build_app(valkey.url, "books"))
    await run(build_app(valkey.url, "rebuild", output="totals-2"))
    await run(build_app(valkey.url, "audit", only_large=True))
