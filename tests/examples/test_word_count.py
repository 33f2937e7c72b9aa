"""The example counts each word once, also in a second run."""

from examples.word_count import count
from tests.support.servers import Server


async def test_a_second_run_adds_to_the_first(valkey: Server) -> None:
    assert await count("To be, or not\nto be", valkey.url) == {"to": 2, "be": 2, "or": 1, "not": 1}
    assert await count("be", valkey.url) == {"to": 2, "be": 3, "or": 1, "not": 1}
