"""The tables of the last release are migrated without a loss, and both releases work before and after that."""

import contextlib
import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy as sa

from redbroker.features.outbox.columns import TABLES
from tests.features.outbox.conftest import postgres as postgres
from tests.features.outbox.conftest import url as url
from tests.support.outbox_service import column
from tests.support.servers import Server
from tests.support.waiting import until
from tests.system.earlier import migrated_service
from tests.system.faults.versions import ROOT

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

OLD_TABLES = ("redbroker_outbox", "redbroker_relay", "redbroker_inbox")
WAIT_S = 60


class Shop:
    """Runs processes of the service, each with the release in a folder, and checks what they have written."""

    def __init__(self, library: str, url: sa.URL, folder: Path, storage_url: str) -> None:
        self.engine = sa.create_engine(url, poolclass=sa.NullPool)
        self.log = folder / "log"
        self._command = [sys.executable, "-m", migrated_service.__name__, library, str(url), str(folder)]
        self._storage_url = storage_url
        self._order_count = 0

    def run(self, release: Path, step: str, lines: str = "") -> None:
        subprocess.run([*self._command, step], cwd=release, input=lines, text=True, check=True)

    @contextlib.contextmanager
    def serve(self, release: Path) -> Iterator[Any]:
        """Run a process during the block, and yield its input. Today's release logs into `log`."""
        command = [*self._command, self._storage_url]
        pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        with self.log.open("a") as log:
            process = subprocess.Popen(command, cwd=release, stderr=log if release == ROOT else None, **pipes)
        with process:
            try:
                assert process.stdout.readline() == "running\n", self.log.read_text()
                yield process.stdin
                process.stdin.close()
                assert process.wait(WAIT_S) == 0
            finally:
                process.kill()

    def make_orders(self) -> str:
        self._order_count += 12
        return "".join(f"{number}\n" for number in range(self._order_count - 12, self._order_count))

    async def check_orders(self, *inputs: Any) -> None:
        """Let these processes accept orders, and check that each order so far is billed and booked once."""
        for process_input in inputs:
            process_input.write(self.make_orders())
        await until(lambda: len(self._list_entries("booked")) >= self._order_count, WAIT_S)
        assert self._list_entries("billed") == self._list_entries("booked") == list(range(self._order_count))

    def dump_old_tables(self) -> list[Any]:
        with self.engine.begin() as db:
            return [db.exec_driver_sql(f"SELECT * FROM {table} ORDER BY id").all() for table in OLD_TABLES]

    def list_problems(self) -> list[Any]:
        command = [sys.executable, "-m", "redbroker", "services", "--format", "json", "--storage", self._storage_url]
        output = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=False).stdout
        return [problem for problem in json.loads(output)["problems"] if problem["severity"] != "info"]

    def list_warnings(self) -> list[str]:
        return [line for line in self.log.read_text().splitlines() if "appendonly" not in line]

    def _list_entries(self, kind: str) -> list[int]:
        return column(self.engine, f"SELECT number FROM entries WHERE kind = '{kind}' ORDER BY number")


@pytest.mark.parametrize("driver", ["psycopg", "pysqlite"])
@pytest.mark.parametrize("library", ["alembic", "django"])
async def test_the_migration_keeps_all_rows_and_both_releases_use_the_new_tables(
    valkey: Server, old_folder: Path, url: sa.URL, tmp_path: Path, library: str
) -> None:
    shop = Shop(library, url, tmp_path, valkey.url)
    shop.run(old_folder, "migrate")
    with shop.serve(old_folder) as old:
        await shop.check_orders(old)
    shop.run(old_folder, "add", shop.make_orders())
    rows = shop.dump_old_tables()
    assert all(rows)

    shop.run(ROOT, "migrate")
    assert shop.dump_old_tables() == rows
    inspector = sa.inspect(shop.engine)
    for table, columns in TABLES.items():
        assert {found["name"] for found in inspector.get_columns(table)} == set(columns)

    with shop.serve(old_folder) as old:
        with shop.serve(ROOT) as new:
            await shop.check_orders(old, new)
            await shop.check_orders(old, new)
        await shop.check_orders(old)
    assert shop.list_warnings() == []


@pytest.mark.parametrize(("library", "driver"), [("alembic", "pysqlite"), ("django", "psycopg")])
async def test_a_process_on_old_tables_works_says_what_to_run_and_picks_the_new_ones_up(
    valkey: Server, old_folder: Path, url: sa.URL, tmp_path: Path, library: str
) -> None:
    shop = Shop(library, url, tmp_path, valkey.url)
    shop.run(old_folder, "migrate")
    with shop.serve(ROOT) as new:
        await shop.check_orders(new)
        await until(shop.list_problems, WAIT_S)
        [problem] = shop.list_problems()
        assert problem["sentence"] == "Service shop needs a migration of its database"
        assert all(command in problem["remedy"] for command in ("alembic upgrade", "makemigrations", "create_all"))

        shop.run(ROOT, "migrate")
        await until(lambda: not shop.list_problems(), WAIT_S)
        await shop.check_orders(new)
        for table in TABLES.keys() - OLD_TABLES:
            await until(lambda table=table: column(shop.engine, f"SELECT id FROM {table}"), WAIT_S)
        [warning] = shop.list_warnings()
        assert "has old tables" in warning

        with shop.engine.begin() as db:  # as by a downgrade
            for table in TABLES.keys() - OLD_TABLES:
                db.exec_driver_sql(f"DROP TABLE {table}")
        await shop.check_orders(new)
        await until(lambda: [again["id"] for again in shop.list_problems()] == [problem["id"]], WAIT_S)
    assert [line for line in shop.list_warnings() if "has old tables" not in line] == []
