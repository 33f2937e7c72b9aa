"""An import changes nothing outside RedBroker, and none happens while a timeout runs.

An import blocks the event loop. With a slow disk, the timeout would end, and its error would blame a healthy server.
"""

import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from examples.processes import Process
from redbroker.features.schemas.registry import import_client_library
from tests.support.certificates import Authority
from tests.support.command import command, own_process
from tests.support.quorum import a_quorum
from tests.support.repetitions import in_long, quick_and_long
from tests.support.schemas import http_registry
from tests.support.servers import Server, free_port
from tests.support.tools import need
from tests.support.warm_python import WARM
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
PAUSES = {
    "base.periodic.wait",
    "engine.audit.changes.wait",
    "engine.janitor.intervals.wait",
    "engine.metadata.workers._wait_for_poll",
    "engine.redis.embedded._until_closed",
    "features.tier.copying._copy_and_wait",
}
"""Functions whose timeouts only end a pause."""


@pytest.fixture
def watched(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[set[str]]:
    """The test fails if one of its programs imports a module while a timeout runs, except those in this set."""
    (found := tmp_path / "imports").touch()
    monkeypatch.setenv("LATE_IMPORTS", str(found))
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/watched"))
    yield (ignored := set(PAUSES))
    late = late_imports(found, ignored)
    assert not late, "\n" + "\n".join(late)


@pytest.fixture
def beside_polls(watched: set[str]) -> None:
    """Commands and workers import some modules on demand. A poll may wait for Redis then; its failure is no error."""
    watched.add("Redis")


def late_imports(found: Path, ignored: set[str]) -> list[str]:
    """The first module that each function has imported too late, and the timeouts."""
    first: dict[str, str] = {}
    for module, importer, *limits in map(str.split, found.read_text().splitlines()):
        if blaming := sorted(set(limits) - ignored):
            first.setdefault(importer + str(blaming), f"{importer} imports {module} during {', '.join(blaming)}")
    return list(first.values())


def python(*words: str) -> str:
    done = subprocess.run([sys.executable, *words], cwd=ROOT, capture_output=True, text=True, timeout=100)
    assert done.returncode == 0, done.stderr
    return done.stdout


def run(*lines: str, **settings: str) -> None:
    for line in lines:
        result = own_process(*line.split(), **settings)
        assert result.code == 0, (line, result)


@pytest.mark.usefixtures("watched")
def test_an_import_in_another_task_is_found(tmp_path: Path, valkey: Server) -> None:
    program = """
import asyncio, sys, redbroker
async def main():
    opening = asyncio.create_task(redbroker.Connection(sys.argv[1]).__aenter__())
    for _ in range(3):
        await asyncio.sleep(0)
    import colorsys
    await (await opening).__aexit__(None, None, None)
asyncio.run(main())
"""
    python("-c", program, valkey.url)
    assert "imports colorsys during engine.redis." in "".join(late_imports(tmp_path / "imports", PAUSES))
    (tmp_path / "imports").write_text("")


@pytest.mark.usefixtures("beside_polls")
@pytest.mark.parametrize("further_lines", quick_and_long((), ("consume a", "topic describe a", "lag", "doctor")))
def test_commands(tmp_path: Path, further_lines: tuple[str, ...]) -> None:
    (records := tmp_path / "records").write_text("a\nb\n")
    lines = ("topic create a", f"produce a --file {records}", *further_lines)
    run(*lines, storage_url=f"embedded:{tmp_path}/data")


@pytest.mark.usefixtures("beside_polls")
def test_a_host_name_and_tls(tmp_path: Path) -> None:
    authority = Authority(tmp_path)
    port = free_port()
    cert, key, _ = map(str, authority.issue("redis", "localhost"))
    options = ("--tls-port", str(port), "--tls-cert-file", cert, "--tls-key-file", key, "--tls-auth-clients", "no")
    with Server(*options, binary=need("redis-server")):
        url = f"rediss://localhost:{port}"
        ca = str(authority.ca)
        run("topic list", storage_url=url, storage_tls_ca_file=ca)
        python("-c", f"from redbroker.blocking import *\nwith Admin({url!r}, storage_tls_ca_file={ca!r}): pass")


@pytest.mark.usefixtures("watched")
@pytest.mark.parametrize("example", ["job_functions", *in_long("hello", "own_process")])
def test_the_sdk(example: str, tmp_path: Path) -> None:
    python("-m", f"examples.{example}", f"embedded:{tmp_path}/data")


@pytest.mark.usefixtures("watched")
def test_an_app_that_a_send_starts(tmp_path: Path) -> None:
    """The send waits for a limited time in another thread."""
    program = """
import sys, redbroker
orders = redbroker.RedBroker(sys.argv[1]).topic("orders", value=int)
before = set(sys.modules)
orders.blocking.send(1)
print(*(name for name in set(sys.modules) - before if name.startswith("redbroker")))
"""
    assert python("-c", program, f"embedded:{tmp_path}/data").split() == []


def test_an_app_that_a_job_starts(valkey: Server) -> None:
    """The app creates its connection before it knows of a queue."""
    program = """
import sys, redbroker
mails = redbroker.RedBroker(sys.argv[1]).queue("mails", value=int)
before = set(sys.modules)
mails.blocking.send(1)
print(*(name for name in set(sys.modules) - before if name.startswith("redbroker")))
"""
    with WorkerProcess(valkey.url) as worker:
        port = worker.wait_ready()
        assert python("-c", program, f"kafka://127.0.0.1:{port}").split() == []
        # The queue exists now. A sender that creates one over Redis must load the code of groups.
        assert python("-c", program, valkey.url).split() == []


@pytest.mark.usefixtures("beside_polls")
def test_a_schema_registry(valkey: Server) -> None:
    program = """
import asyncio, sys, redbroker
schema = redbroker.Avro({"type": "record", "name": "Order", "fields": [{"name": "id", "type": "int"}]})
app = redbroker.RedBroker(sys.argv[1], schema_registry_url=sys.argv[2])
app.topic("orders", value=dict, value_schema=schema).blocking.send({"id": 7})
"""
    with http_registry() as registry:
        python("-c", program, valkey.url, registry.url)
        result = own_process("consume", "orders", storage_url=valkey.url, schema_registry_url=registry.url)
    assert '{"id":7}' in result.out


@pytest.mark.parametrize("line", ["consume orders", "dlq show orders"])
def test_commands_import_the_libraries_of_schemas_before_they_connect(
    line: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Later, a connection may be opened in the background at any moment. Here, no connection ever succeeds."""
    import_client_library.cache_clear()
    with http_registry() as registry:
        monkeypatch.setenv("REDBROKER_SCHEMA_REGISTRY_URL", registry.url)
        assert command(*line.split(), "--storage", f"unix://{tmp_path}/missing").code != 0
    assert import_client_library.cache_info().currsize == 1


@pytest.mark.usefixtures("beside_polls")
def test_a_worker_and_its_console(tmp_path: Path) -> None:
    words = ("--port", "0", "--http-port", "0", "--data-dir", f"{tmp_path}/data", "--tier", f"{tmp_path}/tier")
    dev = Process("dev", *words)
    try:
        for path in ("metrics", "", "topics"):
            urllib.request.urlopen(f"http://{dev.http}/{path}", timeout=60).close()
    finally:
        dev.stop()


@pytest.mark.long
@pytest.mark.usefixtures("beside_polls")
def test_voters() -> None:
    with a_quorum() as quorum, WorkerProcess(quorum.url) as worker:
        worker.wait_ready()
        run("cluster status", storage_url=quorum.url)


GLOBAL_STATE = """
import gc, importlib, logging, mimetypes, os, pkgutil, signal, sys, threading, warnings

def state():
    found = {"environment": dict(os.environ), "warnings": warnings.filters[:], "finders": sys.meta_path[:]}
    found |= {"gc": (gc.isenabled(), gc.get_threshold(), gc.get_freeze_count()), "threads": threading.active_count()}
    found |= {"types": dict(mimetypes.types_map), "signals": list(map(signal.getsignal, signal.Signals))}
    for name, logger in {"root": logging.root, **logging.root.manager.loggerDict}.items():
        if isinstance(logger, logging.Logger) and (logger.level or logger.handlers or logger.filters):
            found[f"logger {name}"] = logger.level, logger.handlers[:], logger.filters[:]
    for name in libraries:
        for key, value in list(vars(sys.modules[name]).items()):
            if callable(value):
                found[f"{name}.{key}"] = id(value)
            if type(value) is type:
                found |= {f"{name}.{key}.{inner}": id(each) for inner, each in vars(value).items() if callable(each)}
    return found

def ours():
    import redbroker
    names = [each.name for each in pkgutil.walk_packages(redbroker.__path__, "redbroker.")]
    return [importlib.import_module(name) for name in names]

if len(sys.argv) == 1:
    ours()
    print(*(name for name, each in sys.modules.items() if "redbroker" not in name and getattr(each, "__spec__", None)))
else:
    libraries = [name for name in sys.argv[1:] if importlib.import_module(name)]
    before, _, after = state(), ours(), state()
    names = {*before, *(name for name in after if name.startswith("logger "))}  # libraries add names at their first use
    print(*sorted(name for name in names if before.get(name) != after.get(name)), end="")
"""


def test_importing_all_modules_changes_nothing_global() -> None:
    """The libraries are imported first: what they do is up to them."""
    libraries = python(*WARM[1:], "-c", GLOBAL_STATE).split()
    assert "uvicorn" in libraries
    assert python("-c", GLOBAL_STATE, *libraries) == ""
