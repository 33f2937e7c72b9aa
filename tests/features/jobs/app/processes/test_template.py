"""What children inherit from the app, and what happens if the template dies."""

import asyncio
import multiprocessing
import os
import signal
import socket
import subprocess
import time
from pathlib import Path
from typing import Any

import pytest

from redbroker.features.jobs.app.processes.template import TemplateError
from tests.support.children import children, exists, runs
from tests.support.programs import run_program
from tests.support.warm_python import WARM

pytestmark = pytest.mark.slow


async def test_children_neither_use_nor_keep_the_connections_of_the_app() -> None:
    port = socket.create_server(("127.0.0.1", 0))
    own, other = socket.socketpair()
    logs, log_server = socket.socketpair(type=socket.SOCK_DGRAM)

    def use(_: Any) -> None:
        logs.send(b"a line")
        with pytest.raises(BrokenPipeError):
            own.send(b"from the child")
        own.shutdown(socket.SHUT_RDWR)

    with port, own, other, logs, log_server:
        async with children(use) as c:
            await c.run(use)
            assert log_server.recv(100) == b"a line"
            own.send(b"from the app")
            own.close()
            other.settimeout(5)
            assert [other.recv(100), other.recv(100)] == [b"from the app", b""]
            address = port.getsockname()
            port.close()
            socket.create_server(address).close()


async def test_a_function_can_use_an_event_loop_processes_and_signals() -> None:
    def work(_: Any) -> list[Any]:
        forked = multiprocessing.get_context("fork").Process(target=time.sleep, args=(100,))
        program = ["sleep", "100"]
        forked.start()
        forked.terminate()
        forked.join()
        with subprocess.Popen(program) as started:
            started.terminate()
        signal.signal(signal.SIGALRM, signal.SIG_DFL)  # only a main thread may
        signal.raise_signal(signal.SIGTERM)
        return [asyncio.run(asyncio.sleep(0, "loop")), forked.exitcode, started.returncode]

    async with children(work) as c:
        assert await c.run(work) == ["loop", -signal.SIGTERM, -signal.SIGTERM]


async def test_if_the_template_dies_its_children_end_and_the_error_says_so() -> None:
    def hang(report: Any) -> None:
        report([os.getpid(), subprocess.Popen(["sleep", "100"], process_group=0).pid])
        time.sleep(100)

    async with children(hang) as c:
        reported: asyncio.Queue[list[int]] = asyncio.Queue()
        call = asyncio.create_task(c.run(hang, on_progress=reported.put_nowait))
        pids = await reported.get()
        os.kill(c.template.pid, signal.SIGKILL)
        with pytest.raises(TemplateError, match=r"was killed by SIGKILL.*Fix: restart"):
            await c.template.watch()
        with pytest.raises(TemplateError):
            await call
        assert not any(map(runs, pids))
        with pytest.raises(TemplateError):
            await c.run(hang)
    assert not exists(c.template.pid)


OUTPUT = """
import asyncio, atexit, logging, os, signal, sys
import django, uvloop
from django.conf import settings
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from tests.support.children import children

database = {"ENGINE": "django.db.backends.sqlite3", "NAME": sys.argv[1], "CONN_MAX_AGE": None}
settings.configure(DATABASES={"default": database})
django.setup()
from django.db import connection

connection.cursor().execute("create temporary table own (id)")
logging.basicConfig(stream=sys.stdout, format="%(message)s")
atexit.register(print, "end of the app")
print("before the fork")

def work(_):
    atexit.register(print, "end of the child")
    logging.warning("tables: %s", connection.cursor().execute("select * from sqlite_temp_master").fetchall())
    return trace.get_current_span().get_span_context().span_id

def die(_):
    print("last words")
    os._exit(1)

async def main():
    async with children(work, die) as c:
        await asyncio.gather(c.run(die), return_exceptions=True)
        with TracerProvider().get_tracer("test").start_as_current_span("job") as span:
            assert await c.run(work) == span.get_span_context().span_id
        assert await c.run(work) == 0

uvloop.run(main())
connection.cursor().execute("select * from own")
"""


def test_children_print_log_and_trace_and_have_their_own_database_connection(tmp_path: Path) -> None:
    assert run_program(OUTPUT, str(tmp_path / "db"), python=WARM).splitlines() == [
        "before the fork",
        "last words",
        *["tables: []"] * 2,
        *["end of the child"] * 2,
        "end of the app",
    ]
