"""The servers and processes of a run, and its mishaps.

    customers ─► SQLite (orders, outbox) ◄─ two processes of the service
        └──────► Redis with two replicas and Sentinel ◄─┘ ◄─ the watcher

There is no worker, so only the service appends the deadlines. Each mishap waits for its effect, not for a time.
"""

import asyncio
import contextlib
import itertools
import json
import os
import sqlite3
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

from redbroker.app.wiring.engine import open_engine
from redbroker.engine import Engine
from redbroker.engine.log.log import Read, ReadResult
from redbroker.settings.config import Settings
from redbroker.wire.records import iter_records, read_header
from tests.support.programs import ROOT
from tests.support.sentinels import watched
from tests.support.servers import wait_until
from tests.system.faults.history import History, read_history
from tests.system.saga.checker import Ending, Event

BAD_DEPLOY = "bad-deploy"
DEADLINE_AS_JOB = "deadline-as-job"
HISTORY_FILE = "history.jsonl"
CLOSED_FILE = "closed"
PAY_WITHIN_S = 2
PROCESS_COUNT = 2
WATCH_INTERVAL_S = 0.05
WAIT_S = 120.0
READ_BYTES = 1 << 24
HELD_PAYMENTS_MIN = 3
LOG_END_CHARS = 6_000

Process = subprocess.Popen[bytes]


class Stored(NamedTuple):
    """A record in a log."""

    partition: int
    offset: int
    timestamp_ms: int
    value: dict[str, Any]
    outbox_id: bytes


async def read_log(engine: Engine, name: str, positions: dict[int, int]) -> list[Stored]:
    """Return the records from `positions` on, and advance these.

    It reads with the engine, because a consumer would append the due deadlines itself.
    """
    topic = await engine.topics.ensure(name)
    reads = [Read(topic, number, positions.get(number, 0), READ_BYTES) for number in range(topic.partitions)]
    records = []
    for partition, result in enumerate(await engine.log.read(reads, max_bytes=READ_BYTES)):
        if not isinstance(result, ReadResult):  # during a failover
            continue
        for stored in result.batches:
            shift = stored.base_offset - read_header(stored.batch).base_offset
            for record in iter_records(stored.batch):
                value = json.loads(bytes(record.value))
                outbox_id = bytes(dict(record.headers).get("outbox-id", b""))
                records.append(Stored(partition, record.offset + shift, record.timestamp, value, outbox_id))
            positions[partition] = stored.next_offset
    return records


class Stage:
    """Runs the saga within `with`. All its processes have the `flaws`. Their logs and the history go to `folder`."""

    def __init__(self, folder: Path, *flaws: str) -> None:
        self._folder = folder
        self._flaws = flaws
        self._services: list[Process] = []
        self._logs: dict[Process, Path] = {}  # of the running processes
        self._process_numbers = itertools.count(1)
        self._seen_at: dict[tuple[int, int], float] = {}
        self._has_ended = threading.Event()

    def __enter__(self) -> Stage:
        with contextlib.ExitStack() as stack:
            self._history = stack.enter_context(contextlib.closing(History(self._folder / HISTORY_FILE, "stage")))
            self._redis = stack.enter_context(watched("--appendonly", "yes"))
            stack.callback(self._kill_all)
            self._start_services(1)  # it creates the tables and the topics
            threads = stack.enter_context(ThreadPoolExecutor(1))
            stack.callback(self._has_ended.set)
            self._watcher = threads.submit(lambda: asyncio.run(self._watch()))
            self._customers = self._spawn("customers")
            self._start_services(PROCESS_COUNT - 1)
            self.wait_for_progress()
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    # --- mishaps -------------------------------------------------------------------------------------------------

    def kill_one(self) -> None:
        """Kill the oldest process. Another one starts only when the rest has taken over."""
        self._kill_services(self._services[:1])
        self.wait_for_progress()
        self._start_services(1)

    def fail_over(self) -> None:
        """Kill the master of Redis, and start it again as a replica when Sentinel has replaced it."""
        self._wait(self._redis.healthy, "Sentinel knows all copies")
        master = self._redis.master_of()
        master.kill()
        self._wait(lambda: self._redis.master_of() is not master, "a replica is promoted")
        self._note_outbox()
        master.start()
        master.command("REPLICAOF", "127.0.0.1", self._redis.master_of().port)  # Sentinel would take many seconds
        self.wait_for_progress()

    def build_backlog(self) -> None:
        """Kill all processes, and start others when payments wait whose deadlines have passed."""
        self._history.add("downtime", "invoke")
        self._kill_services(list(self._services))
        payment_count = len(self._select("pay", "ok"))
        self._wait(lambda: len(self._select("pay", "ok")) > payment_count + HELD_PAYMENTS_MIN, "customers pay")
        time.sleep(PAY_WITHIN_S)
        self._start_services(PROCESS_COUNT)
        self._history.add("downtime", "ok")

    def deploy_bug(self) -> None:
        """Deploy a handler that fails for payments. Roll back when the deadlines of some of them have passed."""
        self._deploy(BAD_DEPLOY)
        newest_order = max(self._read_states())

        def find_held_orders() -> set[int]:
            return {op["order"] for op in self._select("handle", "fail") if op["order"] > newest_order}

        self._wait(lambda: len(find_held_orders()) >= HELD_PAYMENTS_MIN, "payments fail")
        last_held_order = max(find_held_orders())
        self._wait(lambda: max(self._list_orders("cancelled"), default=0) > last_held_order, "a later deadline passes")
        self._deploy()

    # --- results -------------------------------------------------------------------------------------------------

    def wait_for_progress(self) -> None:
        """Wait until an order that is placed from now on has been cancelled."""
        newest_order = max(self._read_states(), default=0)
        self._wait(lambda: max(self._list_orders("cancelled"), default=0) > newest_order, "a new order is cancelled")

    def finish(self, is_complete: Callable[[Ending], bool]) -> Ending:
        """Close the shop, and return what is left as soon as it is complete, or when the time is over."""
        (self._folder / CLOSED_FILE).touch()
        assert self._customers.wait(WAIT_S) == 0, f"see {self._folder}"
        time.sleep(PAY_WITHIN_S)
        deadline_s = time.monotonic() + WAIT_S
        while not is_complete(self._read_ending()) and time.monotonic() < deadline_s:
            time.sleep(0.5)
        self._stop_services(list(self._services))  # what they would double is stored by then
        return self._read_ending()

    def _read_ending(self) -> Ending:
        async def read_topics() -> list[list[Stored]]:
            async with open_engine(Settings(storage_url=self._redis.url)) as engine:
                return [await read_log(engine, name, {}) for name in ("checkout", "refunds")]

        records, refunds = asyncio.run(read_topics())
        events = []
        for partition, offset, timestamp_ms, value, _ in records:
            seen_at = self._seen_at.get((partition, offset), time.monotonic())
            events.append(Event(value["order"], value["type"], partition, offset, timestamp_ms, seen_at))
        # As an inbox would, count a refund once that the outbox has sent again after a kill.
        refunded_orders = {refund.outbox_id: refund.value["order"] for refund in refunds}
        assert b"" not in refunded_orders
        return Ending(
            pay_within_s=PAY_WITHIN_S,
            history=list(read_history(self._folder / HISTORY_FILE)),
            events=events,
            states=self._read_states(),
            refunds=list(refunded_orders.values()),
        )

    async def _watch(self) -> None:
        """Note when each record of the saga's topic can first be read."""
        positions: dict[int, int] = {}
        async with open_engine(Settings(storage_url=self._redis.url)) as engine:
            while not self._has_ended.is_set():
                for partition, offset, *_ in await read_log(engine, "checkout", positions):
                    self._seen_at[partition, offset] = time.monotonic()
                await asyncio.sleep(WATCH_INTERVAL_S)

    def _read_states(self) -> dict[int, str]:
        return dict(self._query("SELECT id, state FROM checkouts"))

    def _query(self, statement: str) -> list[Any]:
        with contextlib.closing(sqlite3.connect(self._folder / "checkouts.db", timeout=WAIT_S)) as db:
            return db.execute(statement).fetchall()

    def _list_orders(self, state: str) -> list[int]:
        return [order for order, actual_state in self._read_states().items() if actual_state == state]

    def _select(self, f: str, type_: str) -> list[dict[str, Any]]:
        return [op for op in read_history(self._folder / HISTORY_FILE) if (op["f"], op["type"]) == (f, type_)]

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition. Fail at once if a process or the watcher has ended."""

        def is_met() -> bool:
            for process, log in self._logs.items():
                assert process.poll() is None, f"{log} has ended:\n{log.read_text()[-LOG_END_CHARS:]}"
            if self._seen_at and self._watcher.done():
                self._watcher.result()
            return condition()

        wait_until(is_met, WAIT_S, f"{what}; see {self._folder}")

    # --- processes -----------------------------------------------------------------------------------------------

    def _deploy(self, *flaws: str) -> None:
        old_services = list(self._services)
        self._start_services(PROCESS_COUNT, *flaws)
        self._stop_services(old_services)

    def _start_services(self, count: int, *flaws: str) -> None:
        new_services = [self._spawn("service", *flaws) for _ in range(count)]
        self._services += new_services
        pids = {process.pid for process in new_services}
        self._wait(lambda: pids <= {op["pid"] for op in self._select("start", "ok")}, "the service starts")

    def _stop_services(self, services: list[Process]) -> None:
        for process in services:
            assert process.stdin
            process.stdin.close()
        for process in services:
            assert process.wait(WAIT_S) == 0, f"see {self._folder}"
            self._services.remove(process)
            del self._logs[process]

    def _spawn(self, role: str, *flaws: str) -> Process:
        command = [sys.executable, "-m", "tests.system.saga.programs", role, *self._flaws, *flaws]
        environment = os.environ | {"PYTHONPATH": str(ROOT), "REDBROKER_STORAGE_URL": self._redis.url}
        path = self._folder / f"{role}-{next(self._process_numbers)}.log"
        with path.open("w") as log:
            process = subprocess.Popen(
                command, cwd=self._folder, env=environment, stdin=subprocess.PIPE, stdout=log, stderr=log
            )
        self._logs[process] = path
        return process

    def _kill_services(self, services: list[Process]) -> None:
        for process in services:
            self._kill(process)
            self._services.remove(process)
        self._note_outbox()

    def _note_outbox(self) -> None:
        """Note which deadlines are in the outbox after a kill. A relay may have sent them without deleting them."""
        values = self._query("SELECT value FROM redbroker_outbox WHERE topic = 'checkout'")
        self._history.add("kill", "ok", orders_in_outbox=[json.loads(value)["order"] for (value,) in values])

    def _kill(self, process: Process) -> None:
        process.kill()
        process.communicate()
        del self._logs[process]

    def _kill_all(self) -> None:
        for process in list(self._logs):
            self._kill(process)
