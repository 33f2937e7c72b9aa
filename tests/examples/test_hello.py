"""The example sends a record and returns its position."""

from examples.hello import hello
from tests.support.servers import Server


async def test_hello_is_stored(valkey: Server) -> None:
    first = await hello(valkey.unix_url)
    second = await hello(valkey.unix_url)
    assert (first.topic, first.offset) == ("greetings", 0)
    assert second[:3] == (first.topic, first.partition, 1)
