"""`redbroker outbox`, as a user calls it."""

import asyncio
import io
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest
import sqlalchemy as sa
from sqlalchemy.ext.asyncio import create_async_engine

from redbroker import RedBroker
from redbroker.app import commands
from tests.support.command import as_json, command, failure
from tests.support.outbox_service import column
from tests.support.servers import Server
from tests.support.waiting import until

APP = "outbox_shop:app"
KEY = "[red]ann\x1b[2J\n"
Install = Callable[..., RedBroker]


@pytest.fixture
def driver() -> str:
    return "pysqlite"


@pytest.fixture
def install(monkeypatch: pytest.MonkeyPatch, url: sa.URL, engine: sa.Engine) -> Install:
    """Return a function that creates the app which `APP` names."""
    module = ModuleType("outbox_shop")
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(sys, "path", list(sys.path))
    monkeypatch.delenv("DJANGO_SETTINGS_MODULE", raising=False)

    def install(storage: str | None = None, **settings: Any) -> RedBroker:
        app = vars(module)["app"] = RedBroker(storage, **settings)
        app.topic("orders")
        app.outbox(create_async_engine(url) if url.get_dialect().is_async else engine)
        return app

    return install


@pytest.fixture
def events(engine: sa.Engine) -> list[str]:
    """The ids of three events. The second has failed, and its next attempt is far away."""
    app = RedBroker()
    outbox = app.outbox(engine)
    orders = app.topic("orders")
    with engine.begin() as db:
        ids = [outbox.add(db, orders, b"\xfe", key=key) for key in (b"\xff", KEY.encode(), None)]
        db.exec_driver_sql("UPDATE redbroker_outbox SET error = 'too large', retry_ms = 9e15 WHERE id = 2")
    return ids


@pytest.mark.slow
@pytest.mark.parametrize("driver", ["pysqlite", "psycopg2", "asyncpg", "pg8000"])
def test_failed_events_are_listed_retried_and_discarded(install: Install, engine: sa.Engine, events: list[str]) -> None:
    install()
    report = as_json("outbox", "list", APP, "--limit", "2")
    assert (report["waiting"], report["failed"], report["has_relay"], report["cluster_id"]) == (3, 1, False, None)
    shown = [(event["id"], event["key"], event["error"]) for event in report["events"]]
    assert shown == [(events[1], KEY, "too large"), (events[0], {"base64": "/w=="}, None)]

    assert "no failed event" in failure(1, "outbox", "retry", APP, "--event", events[0])
    assert as_json("outbox", "retry", APP) == {"retried": 1}
    assert column(engine, "SELECT id FROM redbroker_outbox WHERE retry_ms < 9e15") == [2]

    discarded = as_json("outbox", "discard", APP, events[1], "-y")
    assert (discarded["key"], discarded["value"]) == (KEY, {"base64": "/g=="})
    assert column(engine, "SELECT event_id FROM redbroker_outbox ORDER BY id") == [events[0], events[2]]


def test_a_key_stays_text_on_one_line(install: Install, events: list[str]) -> None:
    install()
    [line] = [line for line in command("outbox", "list", APP).lines if events[1] in line]
    assert "[red]ann\\x1b[2J\\n" in line and line.endswith("too large")


def test_nothing_is_discarded_without_consent(
    install: Install, engine: sa.Engine, events: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    install()
    discard = ("outbox", "discard", APP, events[0])
    assert "add --yes" in failure(2, *discard)
    assert events[0] in as_json(*discard, "--yes", "--dry-run")["dry_run"]
    assert "has no event" in failure(1, "outbox", "discard", APP, "' OR ''='", "--yes")
    for answer, remaining_count in (("\n", 3), ("y\n", 2)):
        terminal = io.StringIO(answer)
        terminal.isatty = lambda: True
        monkeypatch.setattr(sys, "stdin", terminal)
        assert "Continue?" in command(*discard).err
        assert len(column(engine, "SELECT id FROM redbroker_outbox")) == remaining_count


def test_move_gives_the_table_to_the_cluster_of_the_app(
    install: Install, valkey: Server, engine: sa.Engine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("REDBROKER_STORAGE_URL")

    async def reach_state(app: RedBroker, state: str) -> None:
        async with app:
            await until(lambda: app.health()["outbox"]["state"] == state)

    asyncio.run(reach_state(install(valkey.url), "sending"))
    previous_id = as_json("outbox", "list", APP)["cluster_id"]
    other_relay = "INSERT INTO redbroker_relay VALUES ('relay', 'other', 9e15) RETURNING id"
    column(engine, other_relay)
    install()
    assert "no storage address" in failure(2, "outbox", "move", APP, "--yes")
    app = install(valkey.url, key_prefix="next")
    assert previous_id in failure(2, "outbox", "move", APP)
    asyncio.run(reach_state(app, "refused"))
    assert as_json("outbox", "move", APP, "--yes")["previous_cluster_id"] == previous_id
    column(engine, "DELETE FROM redbroker_relay WHERE id = 'relay' RETURNING id")
    asyncio.run(reach_state(app, "sending"))
    column(engine, other_relay)
    asyncio.run(reach_state(install(valkey.url), "refused"))


@pytest.mark.slow
@pytest.mark.parametrize("options", [[], ["--only-waiting"]])
def test_move_shows_what_it_sends_again(
    install: Install, valkey: Server, engine: sa.Engine, options: list[str]
) -> None:
    async def send_one(prefix: str, *, with_job: bool) -> int:
        app = install(valkey.url, key_prefix=prefix)
        mails = app.queue("mails")
        with engine.begin() as db:
            app._declared.outbox.add(db, app.topics["orders"], b"order", key=b"ann")
            if with_job:
                app._declared.outbox.add(db, mails, b"mail")
        async with app:
            await until(lambda: not column(engine, "SELECT id FROM redbroker_outbox"))
            return app.health()["outbox"]["sent"]

    asyncio.run(send_one("first", with_job=True))
    install(valkey.url, key_prefix="next")
    shown = command("outbox", "move", APP, "--dry-run", *options).out
    assert ("sent again: 1 job of queue mails, 1 event of topic orders" in shown) == (not options)
    command("outbox", "move", APP, "--yes", *options)
    assert asyncio.run(send_one("next", with_job=False)) == (1 if options else 3)


@pytest.mark.parametrize("driver", ["psycopg"])
def test_a_move_is_no_sign_of_a_relay(install: Install, valkey: Server) -> None:
    install(valkey.url)
    cluster_id = as_json("outbox", "move", APP, "--yes")["cluster_id"]
    report = as_json("outbox", "list", APP)
    assert (report["cluster_id"], report["has_relay"]) == (cluster_id, False)


def test_mistakes_name_their_fix(install: Install, engine: sa.Engine) -> None:
    install()
    assert "text or json" in failure(2, "outbox", "list", APP, "--format", "xml")
    assert "--limit" in failure(2, "outbox", "list", APP, "--limit", "-1")
    with engine.begin() as db:
        db.exec_driver_sql("DROP TABLE redbroker_outbox")
    assert "outbox_tables" in failure(1, "outbox", "list", APP)
    vars(sys.modules["outbox_shop"])["app"] = RedBroker()
    assert "has no outbox" in failure(2, "outbox", "list", APP)


def test_it_runs_without_typer(install: Install, events: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    install()
    with pytest.raises(SystemExit) as exit_info:
        commands.main("outbox", ["discard", APP, events[2], "-y"])
    assert (exit_info.value.code, capsys.readouterr().out) == (0, f"discarded event {events[2]} for topic orders\n")


def test_the_list_says_that_failed_events_are_retried(install: Install, events: list[str]) -> None:
    install()
    assert "3 waiting, 1 of them after an error (a running app retries these)" in command("outbox", "list", APP).out


@pytest.mark.slow
@pytest.mark.parametrize("words", ["asyncapi", "outbox list", "outbox retry --format json"])
def test_a_closed_pipe_is_no_error(engine: sa.Engine, tmp_path: Path, words: str) -> None:
    (tmp_path / "outbox_shop.py").write_text(
        "import redbroker, sqlalchemy\napp = redbroker.RedBroker()\n"
        f"app.outbox(sqlalchemy.create_engine('{engine.url}'))"
    )
    environment = {name: value for name, value in os.environ.items() if name != "DJANGO_SETTINGS_MODULE"}
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        arguments = [sys.executable, "-m", "redbroker", *words.split(), APP]
        done = subprocess.run(arguments, cwd=tmp_path, env=environment, stdout=pipe, stderr=subprocess.PIPE)
    assert (done.returncode, done.stderr) == (0, b"")


def test_each_event_is_listed_once_and_only_the_named_one_is_retried(
    install: Install, engine: sa.Engine, events: list[str]
) -> None:
    install()
    column(engine, "UPDATE redbroker_outbox SET retry_ms = 9e15 WHERE id = 3 RETURNING id")
    assert [event["row"] for event in as_json("outbox", "list", APP)["events"]] == [2, 3, 1]
    assert as_json("outbox", "retry", APP, "--event", events[2]) == {"retried": 1}
    assert column(engine, "SELECT id FROM redbroker_outbox WHERE retry_ms < 9e15") == [3]
