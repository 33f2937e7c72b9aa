"""When Redis is full, `redbroker doctor` names what fills it, and says only what is true."""

import asyncio
import secrets

import pytest

from redbroker import RedBroker
from tests.support.command import command
from tests.support.servers import Server

pytestmark = pytest.mark.slow


async def store_jobs(url: str, count: int) -> None:
    app = RedBroker(url)

    @app.queue("mails").function()
    async def send_mail(body: str) -> None: ...

    async with app:
        for _ in range(count):
            await send_mail.send(secrets.token_hex(100_000))


@pytest.mark.parametrize(
    ("job_count", "other_bytes", "named", "not_named"),
    [(100, 1, "jobs of mails. Finished jobs stay for keep=", "other keys"), (1, 10_000_000, "other programs", "keep=")],
)
def test_what_fills_redis_is_named(job_count: int, other_bytes: int, named: str, not_named: str) -> None:
    with Server("--appendonly", "yes") as server:
        asyncio.run(store_jobs(server.url, job_count))
        server.command("SET", "cache:page", bytes(other_bytes))
        assert "used memory" not in str(command("doctor", "--storage", server.url, "--format", "json").json["problems"])
        server.command("CONFIG", "SET", "maxmemory", "8mb")
        full, unknown = command("doctor", "--storage", server.url, "--format", "json").json["problems"]
    assert named in full["remedy"]
    assert not_named not in full["remedy"]
    assert "still read and commit" in full["effect"]
    assert unknown["sentence"] == "It is not known whether all work gets done"
