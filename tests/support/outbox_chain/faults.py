"""Causes the planned faults within a process of the chain."""

import os
import signal
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from redbroker.features.outbox.database import Statements
from tests.support.outbox_chain.plans import Fault
from tests.support.postgres import connect

FREEZE_S = 2.5
REFEREE = "referee"
"""The `application_name` of the connections that read the results. They are not cut."""
CUT = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = %s AND application_name <> %s"


class PlannedError(Exception):
    """The exception of the action `raise`."""


def count_past_faults(folder: Path, part: str) -> int:
    return len(list(folder.glob(f"{part}.*.fault")))


class Faults:
    """The faults of one part. A file marks each past one, so that the part's other and later processes skip it."""

    def __init__(self, planned: Sequence[Fault], folder: Path, part: str, port: int | None, database: str) -> None:
        self._planned = planned
        self._folder = folder
        self._part = part
        self._port = port
        self._database = database
        self._counts = [0] * len(planned)

    def reach(self, step: str) -> None:
        """Count a step, and cause the next fault if it is due."""
        index = count_past_faults(self._folder, self._part)
        if index == len(self._planned) or self._planned[index].step != step:
            return
        fault = self._planned[index]
        self._counts[index] += 1
        if self._counts[index] < fault.count:
            return
        if fault.delay_s:
            threading.Timer(fault.delay_s, self._cause, [index]).start()
        else:
            self._cause(index)

    def watch_relay(self) -> None:
        """Make the statements of this process's relay reach the steps `read`, `sent` and `deleted`."""
        run_statement = Statements.run

        async def run(statements: Statements, sql: str, *arguments: Any, **options: Any) -> Any:
            is_delete = "DELETE FROM redbroker_outbox" in sql
            if is_delete:
                self.reach("sent")
            rows = await run_statement(statements, sql, *arguments, **options)
            if is_delete:
                self.reach("deleted")
            elif rows and "event_id, topic" in sql:
                self.reach("read")
            return rows

        Statements.run = run

    def _cause(self, index: int) -> None:
        try:
            (self._folder / f"{self._part}.{index}.fault").touch(exist_ok=False)
        except FileExistsError:
            return  # another thread or process causes it
        action = self._planned[index].action
        if action == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif action == "freeze":
            time.sleep(FREEZE_S)
        elif action == "cut":
            with connect(self._port) as db:
                db.execute(CUT, [self._database, REFEREE])
        else:
            raise PlannedError
