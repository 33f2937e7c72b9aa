"""Groups, queues and stream applications share one set of names, and say so in each order."""

import contextlib
from itertools import permutations

import pytest

from redbroker import RedBroker
from redbroker.base.errors import KafkaError
from tests.support.apps import instance_of
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.virtual_time]
PAIRS = list(permutations(["group", "queue", "stream"], 2))


class Shop:
    """Builds apps whose parts record that they have worked."""

    def __init__(self, url: str) -> None:
        self._url = url
        self.working: set[str] = set()

    def build(self, names: dict[str, str], stream_source: str = "orders") -> RedBroker:
        """Return an app with these kinds of parts, each with its name."""
        app = RedBroker(self._url, application_id=names.get("stream"))
        for topic in {"orders", stream_source}:
            app.topic(topic, key=str, value=int, partitions=1)
        for kind, name in names.items():
            if kind == "group":
                app.topics["orders"].subscribe(group=name)(lambda _: self.working.add("group"))
            elif kind == "queue":
                app.queue(name, value=int).worker()(lambda _: self.working.add("queue"))
            else:
                app.stream(stream_source).peek(lambda _: self.working.add("stream")).to("copies")
        return app

    async def check_work(self, app: RedBroker, *kinds: str) -> None:
        self.working.clear()
        for topic in app.topics.keys() - app.queues.keys():
            await app.send(topic, 1, key="a")
        for queue in app.queues.values():
            await queue.send(1)
        await until(lambda: self.working >= set(kinds))


@pytest.mark.parametrize(("first", "second"), PAIRS)
async def test_one_app_does_not_start(valkey: Server, first: str, second: str) -> None:
    shop = Shop(valkey.url)
    app = shop.build({first: "billing", second: "billing"})
    async with app.sending():
        pass  # a process that only sends is not affected
    with pytest.raises(ValueError, match=r"both named 'billing'.* share one set of names"):
        async with app:
            pass


@pytest.mark.parametrize(("first", "second"), PAIRS)
async def test_the_second_service_says_so(
    valkey: Server, caplog: pytest.LogCaptureFixture, first: str, second: str
) -> None:
    shop = Shop(valkey.url)
    async with shop.build({first: "billing"}) as running:
        await shop.check_work(running, first)
        with contextlib.suppress(KafkaError):
            async with shop.build({second: "billing"}):
                await until(lambda: "share one set of names" in caplog.text)
        async with shop.build({second: "invoices"}) as corrected:
            await shop.check_work(corrected, second)
        await shop.check_work(running, first)


@pytest.mark.parametrize(("first", "second"), [("group", "stream"), ("stream", "group")])
async def test_the_second_reader_of_a_topic_starts_only_when_the_first_has_stopped(
    valkey: Server, first: str, second: str
) -> None:
    shop = Shop(valkey.url)
    successor = shop.build({second: "billing"})
    async with shop.build({first: "billing"}) as running:
        await shop.check_work(running, first)
        with pytest.raises(KafkaError, match="stop that one first"):
            async with successor:
                await until(lambda: successor.health()["failure"])
                raise instance_of(successor).failure or AssertionError
    assert shop.working == {first}
    async with successor:
        await shop.check_work(successor, second)


async def test_a_group_and_streams_with_other_topics_can_share_a_name(
    valkey: Server, caplog: pytest.LogCaptureFixture
) -> None:
    shop = Shop(valkey.url)
    names = {"group": "billing", "stream": "billing"}
    async with shop.build(names, stream_source="returns") as app:
        await shop.check_work(app, "group", "stream")
        async with shop.build(names, stream_source="returns") as second_process:
            await shop.check_work(second_process, "group", "stream")
    assert "set of names" not in caplog.text
