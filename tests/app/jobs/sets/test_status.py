"""What a process learns about the members of a set if it lacks their functions."""

from __future__ import annotations

from redbroker import RedBroker
from tests.support.servers import Server


async def test_arguments_that_json_lacks_have_their_names(valkey: Server) -> None:
    app = RedBroker(valkey.url)

    @app.queue("images").function
    def store(image: int, content: bytes) -> None: ...

    async with app.sending(), store.open_set(0, b"") as images:
        await images.add(store, 7, b"\xff")
    reader = RedBroker(valkey.url)
    async with reader.sending():
        arguments = [member.arguments async for member in reader.job_set(images.id).members()]
    assert arguments == [{"image": 7, "content": b"\xff"}]
