"""The outbox reports in PostgreSQL's own words why it gets no connection."""

import socket
from collections.abc import Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from redbroker.features.outbox.database import describe_error
from tests.support.outbox_engines import POSTGRES_DRIVERS, AnyEngine
from tests.support.postgres import Postgres, connect
from tests.support.relays import Service
from tests.support.servers import Server
from tests.support.waiting import until

pytestmark = pytest.mark.slow

PASSWORD = "Zq7xK9Wv2Jh"
REFUSALS = [("crowded", "too many connections for role"), ("other", "password authentication failed for user")]


@pytest.fixture(scope="module")
def refusing_port(postgres: Postgres) -> Iterator[int]:
    """The port of a server on which the role `crowded` has no connection left, and `other` has another password."""
    with Postgres("-F") as server:
        with connect(server.port) as db:
            db.execute(f"CREATE ROLE crowded LOGIN PASSWORD '{PASSWORD}' CONNECTION LIMIT 0")
            db.execute("CREATE ROLE other LOGIN PASSWORD 'another'")
            [(rules_file,)] = db.execute("SHOW hba_file").fetchall()
        Path(rules_file).write_text("host all postgres 127.0.0.1/32 trust\nhost all all 127.0.0.1/32 scram-sha-256\n")
        server.stop()
        server.start()
        yield server.port


async def read_reported_error(valkey: Server, url: sa.URL) -> str:
    async with AnyEngine(url) as database:
        service = Service(valkey.url, database.engine)
        async with service.app:
            await until(lambda: service["state"] == "unreachable")
            return service["error"]


@pytest.mark.parametrize("driver", POSTGRES_DRIVERS)
@pytest.mark.parametrize(("role", "words"), REFUSALS)
async def test_a_refusal_has_the_words_of_the_server(
    valkey: Server, refusing_port: int, driver: str, role: str, words: str, caplog: pytest.LogCaptureFixture
) -> None:
    url = sa.make_url(f"postgresql+{driver}://{role}:{PASSWORD}@127.0.0.1:{refusing_port}/postgres")
    assert words in await read_reported_error(valkey, url)
    assert words in caplog.text
    assert PASSWORD not in caplog.text


@pytest.mark.parametrize("driver", ["psycopg", "psycopg2"])
@pytest.mark.parametrize(("role", "words"), REFUSALS)
async def test_an_address_without_a_server_does_not_hide_a_refusal(
    valkey: Server, refusing_port: int, driver: str, role: str, words: str
) -> None:
    """The name localhost has two addresses, and a server often listens on only one."""
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        ports = [unused.getsockname()[1], refusing_port]
        for first, second in (ports, reversed(ports)):
            hosts = f"host=127.0.0.1:{first}&host=127.0.0.1:{second}"
            url = sa.make_url(f"postgresql+{driver}://{role}:{PASSWORD}@/postgres?{hosts}")
            assert words in await read_reported_error(valkey, url)


def test_the_data_of_a_statement_is_not_taken_for_a_refusal() -> None:
    value = "connection to server at home failed: FATAL: private"
    error = sa.exc.OperationalError("INSERT", [value], Exception(f"lock timeout\nDETAIL: Key ({value})"))
    assert "private" not in describe_error(error)
