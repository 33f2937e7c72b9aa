"""Runs the chain: starts its processes, replaces the killed ones, and hands the tables to the checker."""

import contextlib
import multiprocessing
import signal
import time
from collections.abc import Callable
from multiprocessing.process import BaseProcess

import sqlalchemy as sa

from redbroker import outbox_tables
from tests.support.outbox_chain.checker import Row, find_violations
from tests.support.outbox_chain.faults import REFEREE, count_past_faults
from tests.support.outbox_chain.libraries import SQLITE_TIMEOUT_S
from tests.support.outbox_chain.plans import KEYS, LAST_WRITER, NUMBERS_PER_WRITER, draw_transactions, find_rolled_back
from tests.support.outbox_chain.process import run_process
from tests.support.outbox_chain.setup import TABLE_BY_SERVICE, Setup
from tests.support.outbox_service import column

RUN_S_MAX = 240
LOOK_S = 0.1
WRITERS_MIN = 2
BACKLOG_MAX = 40
"""The next writer starts when fewer orders than this have no mail, so a slow machine gets no more work."""


class Chain:
    """One run. `replicas` is the number of processes of each part, except for the writers, which follow each other."""

    def __init__(self, setup: Setup, *, replicas: int) -> None:
        self._setup = setup
        self._forks = multiprocessing.get_context("forkserver")
        self._forks.set_forkserver_preload(["tests.support.outbox_chain.preload"])
        self._parts = ["relay", "billing", "mailing"] * replicas
        self._engines: dict[str, sa.Engine] = {}
        self._services: list[BaseProcess] = []
        self._writer_count = 0
        self._stack = contextlib.ExitStack()
        self._deadline_s = time.monotonic() + RUN_S_MAX

    def run(self) -> list[str]:
        """Write until each planned fault has happened and all has arrived. Return the violations."""
        violations = []
        with self._stack:
            for service in TABLE_BY_SERVICE:
                self._create_tables(service)
            self._services = [self._start(part) for part in self._parts]
            try:
                self._write()
                self._drain()
            except TimeoutError as error:
                violations.append(str(error))
            rolled_back = set[int]()
            for writer in range(1, self._writer_count + 1):
                for transaction in draw_transactions(self._setup.seed, writer):
                    rolled_back.update(find_rolled_back(transaction))
            effects = {"invoices": self._read_rows("billing"), "mails": self._read_rows("mailing")}
            return violations + find_violations(self._read_rows("shop"), rolled_back, effects)

    def read_logs(self) -> list[str]:
        """Return the lines that the processes have logged, each after the name of its part."""
        lines = []
        for path in sorted(self._setup.folder.glob("*.log")):
            lines.extend(f"{path.stem}: {line}" for line in path.read_text().splitlines())
        return lines

    def _write(self) -> None:
        def has_room() -> bool:
            return len(self._read_rows("shop")) - len(self._read_rows("mailing")) < BACKLOG_MAX

        folder = self._setup.folder
        self._wait("the start", lambda: all((folder / f"{part}.ready").exists() for part in self._parts))
        while self._writer_count < WRITERS_MIN or self._find_parts_with_faults_left():
            self._wait("the backlog", has_room)
            self._writer_count += 1
            self._run_writer(self._writer_count)

    def _drain(self) -> None:
        """Wait for the last order of each key. Empty outboxes before it ensure that no repetition comes later."""

        def are_outboxes_empty() -> bool:
            return not any(column(engine, "SELECT id FROM redbroker_outbox") for engine in self._engines.values())

        def have_last_orders_arrived() -> bool:
            last_keys = {row.key for row in self._read_rows("mailing") if 0 <= row.number < NUMBERS_PER_WRITER}
            return last_keys == set(KEYS)

        self._wait("empty outboxes", are_outboxes_empty)
        self._run_writer(LAST_WRITER)
        self._wait("the last orders", have_last_orders_arrived)
        self._wait("empty outboxes", are_outboxes_empty)

    def _run_writer(self, number: int) -> None:
        writer = self._start("writer", number)
        self._wait("a writer", lambda: writer.exitcode is not None)
        assert writer.exitcode in (0, -signal.SIGKILL), "\n".join(self.read_logs())

    def _wait(self, what: str, condition: Callable[[], bool]) -> None:
        """Replace killed processes until the condition is true. Raises TimeoutError at the deadline of the run."""
        while time.monotonic() < self._deadline_s:
            for index, process in enumerate(self._services):
                if process.exitcode is not None:
                    assert process.exitcode == -signal.SIGKILL, "\n".join(self.read_logs())
                    self._services[index] = self._start(self._parts[index])
            if condition():
                return
            time.sleep(LOOK_S)
        raise TimeoutError(f"the run still waits for {what}; faults are left in {self._find_parts_with_faults_left()}")

    def _find_parts_with_faults_left(self) -> list[str]:
        folder = self._setup.folder
        return [part for part, faults in self._setup.faults.items() if count_past_faults(folder, part) < len(faults)]

    def _start(self, part: str, number: int = 0) -> BaseProcess:
        process = self._forks.Process(target=run_process, args=(self._setup, part, number))
        process.start()
        self._stack.callback(process.join)
        self._stack.callback(process.kill)
        return process

    def _create_tables(self, service: str) -> None:
        url = self._setup.urls[service]
        if url.get_backend_name() == "sqlite":
            engine = sa.create_engine(url.set(drivername="sqlite"), connect_args={"timeout": SQLITE_TIMEOUT_S})
        else:
            engine = sa.create_engine(
                url.set(drivername="postgresql+psycopg"), connect_args={"application_name": REFEREE}
            )
        self._stack.callback(engine.dispose)
        self._engines[service] = engine
        metadata = sa.MetaData()
        outbox_tables(metadata)
        customers = sa.Table("customers", metadata, sa.Column("key", sa.Text), sa.Column("orders", sa.Integer))
        sa.Table(
            TABLE_BY_SERVICE[service],
            metadata,
            sa.Column("id", sa.Integer, primary_key=True),
            sa.Column("key", sa.Text),
            sa.Column("number", sa.Integer),
        )
        with engine.begin() as db:
            metadata.create_all(db)
            db.execute(customers.insert(), [{"key": key, "orders": 0} for key in KEYS])

    def _read_rows(self, service: str) -> list[Row]:
        with self._engines[service].begin() as db:
            rows = db.exec_driver_sql(f"SELECT key, number FROM {TABLE_BY_SERVICE[service]} ORDER BY id")
            return [Row(*row) for row in rows]
