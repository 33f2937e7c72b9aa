"""Each committed event has its effect once, in the order of its key: see tests/support/outbox_chain."""

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
import sqlalchemy as sa

from tests.support import repetitions
from tests.support.outbox_chain.plans import Fault, draw_faults
from tests.support.outbox_chain.run import RUN_S_MAX, Chain
from tests.support.outbox_chain.setup import TABLE_BY_SERVICE, Setup
from tests.support.postgres import INITDB, Postgres
from tests.support.servers import Server
from tests.support.tools import missing, need

pytestmark = [pytest.mark.slow, pytest.mark.timeout(RUN_S_MAX + 60)]

MakeSetup = Callable[..., Setup]
POSTGRES_CLIENTS = [
    ("sqlalchemy", "psycopg"),
    ("sqlalchemy", "psycopg_async"),
    ("sqlalchemy", "psycopg2"),
    ("sqlalchemy", "asyncpg"),
    ("django", "psycopg"),
]
SQLITE_CLIENTS = [("sqlalchemy", "pysqlite"), ("sqlalchemy", "aiosqlite"), ("django", "pysqlite")]
STACKS = [
    *(("postgres", *client) for client in POSTGRES_CLIENTS),
    *(("pgbouncer", *client) for client in POSTGRES_CLIENTS),
    *(("sqlite", *client) for client in SQLITE_CLIENTS),
]
STYLES = ["is_new", "option"]
SENDERS = ["shop", "billing"]
"""The services whose outboxes have events. In each run, one has the default of `poll`, and the other None."""
each_stack = pytest.mark.parametrize(("server", "library", "driver"), STACKS)


@pytest.fixture(scope="module")
def postgres() -> Iterator[Postgres]:
    if INITDB is None:
        missing("postgresql")
    with Postgres("-F") as server:
        yield server


@pytest.fixture
def pgbouncer_port(request: pytest.FixtureRequest, server: str) -> Iterator[int | None]:
    if server != "pgbouncer":
        yield None
        return
    with request.getfixturevalue("postgres").pgbouncer(need("pgbouncer", "/usr/sbin/pgbouncer")) as port:
        yield port


@pytest.fixture
def urls(request: pytest.FixtureRequest, server: str, driver: str, tmp_path: Path) -> dict[str, sa.URL]:
    """An empty database for each service."""
    if server == "sqlite":
        return {service: sa.make_url(f"sqlite+{driver}:///{tmp_path}/{service}.db") for service in TABLE_BY_SERVICE}
    postgres: Postgres = request.getfixturevalue("postgres")
    return {service: sa.make_url(postgres.new_database(driver)) for service in TABLE_BY_SERVICE}


@pytest.fixture
def make_setup(
    valkey: Server, urls: dict[str, sa.URL], pgbouncer_port: int | None, library: str, tmp_path: Path
) -> MakeSetup:
    def make(*, style: str, seed: int, faults: dict[str, list[Fault]], polling_service: str = "billing") -> Setup:
        return Setup(
            folder=tmp_path,
            storage=valkey.url,
            urls=urls,
            library=library,
            style=style,
            seed=seed,
            polling_service=polling_service,
            faults=faults,
            pgbouncer_port=pgbouncer_port,
        )

    return make


def check_run(chain: Chain) -> None:
    violations = chain.run()
    print(*chain.read_logs(), sep="\n")
    assert not violations, "\n".join(violations)


@pytest.mark.parametrize(("server", "library", "driver"), [("postgres", "sqlalchemy", "asyncpg")])
def test_each_event_has_one_effect_after_a_fault_of_each_part(make_setup: MakeSetup) -> None:
    faults = {
        "writer": [Fault("kill", "added", count=20)],
        "relay": [Fault("kill", "sent")],
        "billing": [Fault("kill", "handled", count=3)],
        "mailing": [Fault("cut", "stored")],
    }
    check_run(Chain(make_setup(style=STYLES[-1], seed=0, faults=faults), replicas=1))


@pytest.mark.long
@each_stack
@pytest.mark.parametrize("style", STYLES)
def test_each_event_has_one_effect_after_random_faults(
    make_setup: MakeSetup, server: str, library: str, driver: str, style: str
) -> None:
    stack_index = STACKS.index((server, library, driver))
    style_index = STYLES.index(style)
    seed = repetitions.seed_offset + len(STYLES) * stack_index + style_index
    polling_service = SENDERS[(stack_index + style_index) % len(SENDERS)]  # each stack and each style gets both
    faults = draw_faults(seed, can_cut=server != "sqlite")
    setup = make_setup(style=style, seed=seed, faults=faults, polling_service=polling_service)
    check_run(Chain(setup, replicas=2))


@pytest.mark.long
@each_stack
def test_no_error_is_logged_without_faults(make_setup: MakeSetup) -> None:
    """The inbox hides a relay that fails all the time and repeats its events. Its log does not."""
    chain = Chain(make_setup(style=STYLES[-1], seed=0, faults={}), replicas=1)
    check_run(chain)
    assert [line for line in chain.read_logs() if ": ERROR " in line] == []
