"""`redbroker run`, with real processes and signals."""

import asyncio
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from redbroker import RedBroker
from redbroker.app.commands.processes import PARENT_VARIABLE, _watch_files
from tests.support.programs import ROOT, build_warm_command
from tests.support.servers import Server, free_port, wait_until

pytestmark = pytest.mark.slow

NAMELESS_SIGNAL = signal.SIGRTMIN + 1 if sys.platform == "linux" else signal.SIGKILL
SHOP = """
import asyncio, gc, logging, os, time
from redbroker import RedBroker

assert gc.isenabled()
app, web = RedBroker(), object()

async def work(text: str):
    logging.getLogger("shop").info("began %s", text)
    while text == "slow" and not os.path.exists("go"):
        await asyncio.sleep(0.01)
    time.sleep(100 * (text == "block"))
    logging.getLogger("shop").info("finished %s", text)

for name in ("mails", "reports"):
    app.queue(name, value=str).worker(work, drain_s=100)
"""
SIGNAL_AT_START = """
logging.basicConfig(level="INFO")
logging.root.handlers[0].addFilter(lambda record: "Storage: " not in record.msg or os.kill(os.getpid(), 15))
"""
OWN_LOG_FORMAT = "logging.basicConfig(level='INFO', format='mine: %(message)s')"
NAMED_LOGGERS = """
import sys

def add_handler(name, handler):
    handler.setFormatter(logging.Formatter("mine: %(message)s"))
    logging.getLogger(name).addHandler(handler)
    return handler

add_handler("redbroker", logging.StreamHandler())
add_handler("shop", logging.StreamHandler(sys.stdout)).addFilter(lambda record: "finished" in record.msg)
add_handler("shop", logging.StreamHandler()).setLevel("ERROR")
add_handler("shop", logging.FileHandler("shop.log"))
"""
OWN_PROCESS = """
import threading

@app.queue("pictures").function(own_process=True)
def resize() -> None: ...

def note_threads():
    logging.getLogger("shop").info("Forks with %s.", [thread.name for thread in threading.enumerate()])

os.register_at_fork(before=note_threads)
"""
ENDLESS_IMPORT = """
import os, time

os.write(2, b"Is being imported.")
time.sleep(1000)
"""
SECOND_CHILD = f"""
import os, socket
from redbroker.__main__ import main

child_end, parent_end = socket.socketpair()
os.environ["{PARENT_VARIABLE}"] = f"2 {{child_end.fileno()}} 0"
main()
"""
SUPERVISOR = """
import sys
from redbroker.__main__ import main
from redbroker.app.commands import processes

processes.build_module_command = lambda _: [sys.executable, "-S", "shop.py"]
main()
"""
SMALL_CHILD = f"""
import os, sys

number, link, _ = os.environ["{PARENT_VARIABLE}"].split()
os.write(int(link), b".")
os.write(2, f"[{{number}}] Starts as process {{os.getpid()}}: {{' '.join(sys.argv[1:])}}\\n".encode())
os.read(int(link), 1)
os.write(2, f"[{{number}}] Has stopped.\\n".encode())
"""


class Service:
    def __init__(self, folder: Path, url: str) -> None:
        self.folder = folder
        self.url = url
        self.code = folder / "shop.py"
        self.write(SHOP)

    def write(self, code: str) -> None:
        """In one step, so that no process imports an empty file."""
        (new := self.folder / "new").write_text(code)
        new.replace(self.code)

    def start(self, line: str, module: str = "redbroker") -> None:
        self._start(build_warm_command(self.folder, module, "run", *line.split()))

    def start_with_small_children(self, line: str) -> None:
        """The parent is real. Its children run shop.py as a program, which imports nothing and waits for its stop."""
        self.write(SMALL_CHILD)
        (self.folder / "supervisor.py").write_text(SUPERVISOR)
        self.start(line, module="supervisor")

    def start_in_new_python(self, line: str, program: str) -> None:
        """As for an installed command, the current folder is not in `sys.path`."""
        command = [sys.executable, "-P", "-c", program, "run", *line.split()]
        self._start(command, folder=self.folder, PYTHONPATH=str(ROOT))

    def _start(self, command: list[str], folder: Path | None = None, **variables: str) -> None:
        with (self.folder / "log").open("w") as file:
            self.process = subprocess.Popen(
                command,
                cwd=folder,
                env=os.environ | variables | {"REDBROKER_STORAGE_URL": self.url},
                stderr=file,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )

    @property
    def log(self) -> str:
        return (self.folder / "log").read_text()

    def logs(self, text: str, times: int = 1) -> None:
        wait_until(lambda: self.log.count(text) >= times, 90, text)

    def begin(self, text: str) -> None:
        async def send() -> None:
            async with RedBroker(self.url) as app:
                await app.send("mails", text)

        self.logs("Storage: ")
        asyncio.run(send())
        self.logs(f"began {text}")

    def kill_second_child(self, signal_number: int = signal.SIGKILL) -> None:
        pids = re.findall(r"\[2\] Starts as process (\d+)", self.log)
        os.kill(int(pids[-1]), signal_number)

    def end(self) -> int:
        """All processes share standard output, so this also waits for the children."""
        self.process.communicate(timeout=90)
        return self.process.returncode


@pytest.fixture
def service(tmp_path: Path, valkey: Server) -> Iterator[Service]:
    yield (found := Service(tmp_path, valkey.url))
    print(found.log)
    if not found.process.stdout.closed:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(found.process.pid, signal.SIGKILL)
        found.end()


def test_it_runs_some_queues_with_a_readable_log_and_only_the_libraries_of_the_sdk(service: Service) -> None:
    without = "import sys; sys.modules.update(typer=None, rich=None, structlog=None, watchfiles=None)"
    program = f"{without}; from redbroker.__main__ import main; main()"
    service.start_in_new_python("shop:app --queues mails", program)
    service.begin("hello")
    service.process.terminate()
    assert service.end() == 0
    assert "queues: mails\n" in service.log
    assert re.search(r"^\d\d:\d\d:\d\d INFO +shop:app mails/0/0 finished hello$", service.log, re.M)
    service.start_in_new_python("shop:app --reload", program)
    assert service.end() == 2 and "--reload needs watchfiles; fix: " in service.log


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("shop:web", "has the type object, not RedBroker; fix: write shop:app"),
        ("shop:app --processes 0", "choose 1 to"),
        *(
            pytest.param(*each, marks=pytest.mark.long)
            for each in [
                ("shop.py", "is not MODULE:APP"),
                ("shop:ap", "does not exist; fix: write shop:app"),
                ("shops.main:app --processes 2", "there is no module shops.main"),
                ("shop:app --queues mail", "only for: mails, reports"),
                ("shop:app --http 8080", "expected HOST:PORT"),
            ]
        ),
    ],
)
def test_a_wrong_line_gets_a_sentence(service: Service, line: str, error: str) -> None:
    service.start(line)
    assert service.end() == 2 and error in service.log and "Traceback" not in service.log


@pytest.mark.parametrize("how", ["kill", "ctrl-c", pytest.param("terminate", marks=pytest.mark.long)])
def test_all_processes_finish_their_jobs_and_end_with_the_parent(service: Service, how: str) -> None:
    service.start("shop:app --processes 2")
    service.logs("Storage: ", 2)
    service.begin("slow")
    if how == "ctrl-c":
        os.killpg(service.process.pid, signal.SIGINT)
    else:
        getattr(service.process, how)()
    service.logs("Has stopped.")
    (service.folder / "go").touch()
    assert service.end() == (-9 if how == "kill" else 0)
    assert "finished slow" in service.log and "ERROR" not in service.log


def test_a_child_has_no_thread_when_it_forks_and_still_ends_with_the_parent(service: Service) -> None:
    """On macOS, system libraries can crash in a process whose parent had a second thread at the fork."""
    service.write(SHOP + OWN_PROCESS)
    service.start("shop:app --reload")
    service.logs("Storage: ")
    assert re.findall("Forks with (.*)", service.log)[0] == "['MainThread']."
    service.process.kill()
    service.end()
    assert "Has stopped." in service.log


def test_a_child_whose_import_hangs_is_reloaded_and_stopped(service: Service) -> None:
    service.write(ENDLESS_IMPORT)
    service.start("shop:app --reload")
    service.logs("Is being imported.")
    service.write(ENDLESS_IMPORT + "# changed")
    service.logs("Is being imported.", 2)
    service.process.terminate()
    assert service.end() == 0


def test_a_signal_right_after_the_start_stops_in_order(service: Service) -> None:
    service.write(SHOP + SIGNAL_AT_START)
    service.start("shop:app")
    assert service.end() == 0 and "Has stopped." in service.log


def test_a_file_that_is_written_again_is_no_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def first_change(**files: str) -> str:
        for name, code in files.items():
            Path("new").write_text(code)
            Path("new").replace(f"{name}.py")
        return next(filter(None, changes))

    monkeypatch.chdir(tmp_path)
    with contextlib.closing(_watch_files()) as changes:
        next(changes)
        assert [first_change(a="1"), first_change(a="1", b="1"), first_change(a="2")] == ["a.py", "b.py", "a.py"]


@pytest.mark.long
@pytest.mark.parametrize("second_signal", [True, False])
def test_a_blocked_process_ends(service: Service, second_signal: bool) -> None:
    if not second_signal:
        limit = "from redbroker.app.commands import processes; processes.STOP_MARGIN_S = 0"
        service.write(SHOP.replace("drain_s=100", "drain_s=0.1") + limit)
    service.start("shop:app --processes 1")
    service.begin("block")
    service.process.terminate()
    if second_signal:
        wait_until(lambda: time.sleep(1) or service.process.terminate() or service.process.poll() is not None, 60)
    assert service.end() == (143 if second_signal else 1)


def test_a_child_starts_again_unless_it_fails(service: Service) -> None:
    service.start_with_small_children("shop:app --processes 2 --http 127.0.0.1:8080")
    service.logs(": run shop:app --http=127.0.0.1:8080\n", 2)
    service.kill_second_child(NAMELESS_SIGNAL)
    service.logs("[2] Starts as process", 2)
    service.write("import missing_library")
    service.kill_second_child()
    assert service.end() == 1
    assert "No module named 'missing_library'" in service.log
    assert "[1] Has stopped." in service.log


def test_a_child_that_starts_again_accepts_a_redis_that_has_become_lossy(
    service: Service, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_DISPOSABLE", "false")
    with Server("--appendonly", "yes") as server:
        service.url = server.url
        service.start("shop:app --processes 2")
        service.logs("Storage: ", 2)
        server.command("CONFIG", "SET", "maxmemory-policy", "allkeys-lru")
        service.kill_second_child()
        service.logs("Storage: ", 3)
        service.process.terminate()
        assert service.end() == 0


def test_the_second_child_takes_the_next_port_and_keeps_the_log_format_of_the_program(service: Service) -> None:
    port = free_port()
    (service.folder / "child.py").write_text(SECOND_CHILD)
    service.write(SHOP + OWN_LOG_FORMAT)
    service.start(f"shop:app --http 127.0.0.1:{port - 1}", module="child")
    service.begin("hello")
    with urlopen(f"http://127.0.0.1:{port}/livez", timeout=60) as response:
        assert response.status == 200
    service.process.terminate()
    assert service.end() == 0
    assert "mine: began hello" in service.log
    assert service.log.count("began") == 1


def test_a_line_is_printed_once_if_the_program_configures_only_named_loggers(service: Service) -> None:
    service.write(SHOP + NAMED_LOGGERS)
    service.start("shop:app")
    service.begin("hello")
    service.process.terminate()
    stdout, _ = service.process.communicate(timeout=90)
    assert service.process.returncode == 0
    assert service.log.count("Starts as process") == 1
    assert "mine: Starts as process" in service.log
    assert stdout == b"mine: finished hello\n"
    assert "finished hello" not in service.log
    # The program writes this line only to its file.
    assert service.log.count("began hello") == 1
    assert re.search(r"INFO +shop:app mails/\d+/0 began hello", service.log)


def test_reload_starts_a_child_that_has_failed_when_a_file_changes(service: Service) -> None:
    service.start_with_small_children("shop:app --reload")
    service.logs("Starts as process")
    service.write("def broken(")
    service.logs("It starts again when a file changes.")
    assert "SyntaxError" in service.log
    service.write(SMALL_CHILD)
    service.logs("Starts as process", 2)
    service.process.terminate()
    assert service.end() == 0


@pytest.mark.long
def test_each_process_has_its_port_and_starts_again_unless_it_fails(service: Service) -> None:
    port = free_port()
    service.start(f"shop:app --processes 2 --http 127.0.0.1:{port}")
    service.logs("Storage: ", 2)
    service.kill_second_child(NAMELESS_SIGNAL)
    service.logs("Storage: ", 3)
    for each in (port, port + 1):
        with urlopen(f"http://127.0.0.1:{each}/livez", timeout=60) as response:
            assert response.status == 200
    service.write("import missing_library")
    service.kill_second_child()
    assert service.end() == 1
    assert "No module named 'missing_library'" in service.log and "[1] Has stopped." in service.log


@pytest.mark.long
def test_reload_survives_a_syntax_error_and_keeps_the_log_format_of_the_program(service: Service) -> None:
    service.start("shop:app --reload")
    service.logs("Storage: ")
    service.write("def broken(")
    service.logs("It starts again when a file changes.")
    assert "SyntaxError" in service.log
    service.write(SHOP + OWN_LOG_FORMAT)
    service.begin("hello")
    service.process.terminate()
    assert service.end() == 0 and "mine: began hello" in service.log and service.log.count("began") == 1


OPEN_FILE = """
import os, signal
from redbroker import RedBroker

app = RedBroker()
journal = open("journal", "w")
journal.write("kept")

@app.topic("orders", value=int).subscribe(group="journal")
async def stop(order: int) -> None:
    os.kill(os.getpid(), signal.SIGTERM)

if __name__ == "__main__":
    app.run()
"""


@pytest.mark.parametrize("arguments", ["shop.py", "-m redbroker run shop:app"])
async def test_open_files_of_the_program_are_flushed_at_its_end(valkey: Server, tmp_path: Path, arguments: str) -> None:
    (tmp_path / "shop.py").write_text(OPEN_FILE)
    sender = RedBroker(valkey.url)
    orders = sender.topic("orders", value=int)
    async with sender.sending():
        await orders.send(1)
    environment = {**os.environ, "REDBROKER_STORAGE_URL": valkey.url}
    command = [sys.executable, *arguments.split()]
    await asyncio.to_thread(subprocess.run, command, cwd=tmp_path, env=environment, timeout=120, check=True)
    assert (tmp_path / "journal").read_text() == "kept"
