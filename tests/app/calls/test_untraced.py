"""The user's traces and breadcrumbs have the user's work only. The real instrumentations and sentry-sdk judge."""

import json
import subprocess
import sys

import pytest
import sqlalchemy as sa

from tests.features.outbox.conftest import postgres as postgres
from tests.support.outbox_service import METADATA
from tests.support.postgres import Postgres
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("library", ["sqlalchemy", "sqlalchemy-async", "django"])
def test_only_the_work_of_requests_and_calls_is_reported(valkey: Server, postgres: Postgres, library: str) -> None:
    url = postgres.new_database("psycopg")
    engine = sa.create_engine(url)
    METADATA.create_all(engine)
    engine.dispose()
    command = [sys.executable, "-m", "tests.app.calls.traced_service", valkey.url, str(url), library]
    reported = json.loads(subprocess.check_output(command, timeout=120))

    for tool in ("opentelemetry", "sentry"):
        check_spans(reported[tool])
    *call_errors, relay_error = reported["errors"]
    assert [error["tags"] for error in reported["errors"]] == [{"region": "north"}] * 3
    assert len({error["trace"] for error in reported["errors"]}) == 3
    for error, customer in zip(call_errors, ("ann", "bob"), strict=True):
        inbox_row, statement = (query for query in error["queries"] if query != "connect")
        assert inbox_row.startswith("INSERT INTO redbroker_inbox")
        assert statement == f"SELECT '{customer}'"
    assert "The outbox cannot use its database" in relay_error["message"]
    assert relay_error["queries"] == []


def check_spans(statements_by_root: dict[str, str]) -> None:
    assert set(statements_by_root) == {"request", "process orders"}
    assert "redbroker_outbox (event_id" in statements_by_root["request"]
    assert "INSERT INTO redbroker_inbox" in statements_by_root["process orders"]
    assert "SELECT 'bob'" in statements_by_root["process orders"]
