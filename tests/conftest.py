"""Fixtures that every test may use: one event loop flavour, and real servers shared by a session or a module.

`valkey` and `redis7` are flushed before each test. `cluster` (three masters, three replicas) and `quorum` (a master,
two replicas, three voters) are healed and flushed.
A test that wants to break a server starts its own, from tests/support/servers.py.
"""

import gc
import logging
import random
import re
import signal
import socket
import sys
from collections.abc import Iterator
from gc import freeze
from pathlib import Path
from typing import Any

import hypothesis
import pytest
from xdist import is_xdist_worker
from xdist.scheduler import LoadScopeScheduling

from redbroker.base import periodic
from tests.support import declared_keys, repetitions
from tests.support.clusters import Cluster, a_cluster
from tests.support.process_group import no_orphan
from tests.support.quorum import Quorum, a_quorum
from tests.support.s3 import S3Server
from tests.support.servers import Server
from tests.support.tools import need
from tests.support.virtual_redis import VirtualRedis
from tests.support.virtual_time import VirtualLoop

pytest_plugins = ["pytester"]

TOGETHER = ("tests/console/", "tests/features/tier/")
"""The tests of each share a program that starts slowly, Chromium or the S3 server, so they run in one process."""
APART = ("tests/simulation/", "tests/system/test_stream_results.py", "tests/kafka_clients/test_share_librdkafka.py")
"""Each of their tests runs a long program, so they run side by side."""
FIRST = ("tests/simulation/test_runs.py", "tests/features/outbox/", *TOGETHER)  # each keeps a process busy for minutes
SHORT = ("tests/broker/api/", "tests/engine/rules/", "tests/security/", "tests/wire/")
QUICK_TESTS = "not slow and not long and not matrix"  # as in the Makefile
SLOW_FILE = re.compile(r"^pytestmark = \[?pytest\.mark\.(slow|long|matrix)\b", re.MULTILINE)

hypothesis.settings.register_profile("steady", deadline=None)  # a busy machine makes no test fail
hypothesis.settings.register_profile("long", deadline=None, max_examples=1_500)  # --hypothesis-profile=long
hypothesis.settings.load_profile("steady")

if (
    signal.getsignal(signal.SIGINT) is signal.SIG_IGN
):  # in the background of a script; the processes of tests inherit it
    signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Iterator[None]:
    """Import the tests without garbage collection, exclude their objects from later ones, and make those rare."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.enable()
        gc.freeze()
        gc.set_threshold(20_000)


@pytest.fixture(scope="session", autouse=True)
def nothing_frozen() -> Iterator[None]:
    """Commands and apps exclude all objects from garbage collection. Here, these would include the clients of tests."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "freeze", lambda: None)
        patch.setattr("redbroker.cli.trace.tune", lambda: None)  # it would also make later collections rarer
        yield


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[None]:
    """End the Kafka clients that a module has left. Otherwise they connect to ports that later tests may use.

    What survives is mostly caches and reports, so later collections need not look at it again.
    """
    try:
        return (yield)
    finally:
        if nextitem is None or nextitem.path != item.path:
            gc.collect()
            freeze()


class SharedServerScheduling(LoadScopeScheduling):
    """Gives each process whole files, because their tests share servers. `TOGETHER` and `APART` are the exceptions."""

    def _split_scope(self, nodeid: str) -> str:
        if nodeid.startswith(APART):
            return nodeid
        for folder in TOGETHER:
            if nodeid.startswith(folder):
                return folder
        return nodeid.partition("::")[0]


def pytest_xdist_make_scheduler(config: pytest.Config, log: Any) -> LoadScopeScheduling:
    return SharedServerScheduling(config, log)


def pytest_sessionstart(session: pytest.Session) -> None:
    if session.config.pluginmanager.hasplugin("dsession"):  # the controller of pytest-xdist
        session.config.add_cleanup(no_orphan().communicate)


def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    """Keep all cores busy: mix the folders, because some mostly wait and others compute, and end with short tests."""
    if is_xdist_worker(session):
        items.sort(key=lambda item: (not item.nodeid.startswith(FIRST), item.nodeid.startswith(SHORT), item.path.name))


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save each process of `make test` the time to import and collect the files without a quick test."""
    if config.option.markexpr != QUICK_TESTS or not collection_path.match("test_*.py"):
        return None
    return True if SLOW_FILE.search(collection_path.read_text()) else None


def pytest_itemcollected(item: pytest.Item) -> None:
    """Reject markers that would weaken CI."""
    if flaky := item.get_closest_marker("flaky"):
        if not item.get_closest_marker("long"):
            raise pytest.UsageError(f"{item.nodeid}: CI has no second try; fix: also mark it long")
        if flaky.kwargs.get("reruns") != 1 or not flaky.kwargs.get("reason"):
            raise pytest.UsageError(f'{item.nodeid} has a wrong marker; fix: write flaky(reruns=1, reason="why")')


def pytest_collectstart(collector: pytest.Collector) -> None:
    """anyio runs all async tests, so no test file needs its marker."""
    if isinstance(collector, pytest.Module):
        collector.add_marker("anyio")


@pytest.fixture
def as_a_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    """Remove the variables that spare tests the refusals of a missing address and of a Redis that loses data."""
    monkeypatch.delenv("REDBROKER_STORAGE_URL")
    monkeypatch.delenv("redbroker_storage_disposable", raising=False)


@pytest.fixture(scope="session", autouse=True)
def own_data_folder(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Tests that name no storage get an embedded one, but not with the data of the person who runs them."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("REDBROKER_STORAGE_URL", "embedded:")
        patch.setenv("XDG_DATA_HOME", str(tmp_path_factory.mktemp("data")))
        yield


@pytest.fixture(scope="session", autouse=True)
def only_loopback() -> Iterator[None]:
    """Some tests listen on all addresses, without a login. On Linux, other machines cannot reach such a port."""
    bind = socket.socket.bind

    def to_loopback(self: socket.socket, address: Any) -> None:
        if isinstance(address, tuple) and address[0] in ("", "0.0.0.0", "::", "::0"):
            self.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        bind(self, address)

    with pytest.MonkeyPatch.context() as patch:
        if sys.platform == "linux":
            patch.setattr(socket.socket, "bind", to_loopback)
        yield


@pytest.fixture(scope="session", autouse=True)
def watched_scripts() -> Iterator[None]:
    """See `keys_are_declared`."""
    with pytest.MonkeyPatch.context() as patch:
        declared_keys.watch(patch)
        yield


@pytest.fixture(autouse=True)
def keys_are_declared() -> Iterator[None]:
    """Fail if a script has used a key that its call did not name, or keys of several slots."""
    yield
    found = sorted(set(declared_keys.violations))
    declared_keys.violations[:] = []
    assert not found


@pytest.fixture(autouse=True)
def no_fault_in_periodic_work(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail after an unexpected error in periodic work, which only logs it. The mark `periodic_fault` allows it."""
    faults = []

    def note_fault(record: logging.LogRecord) -> bool:
        if record.exc_info:
            faults.append(logging.Formatter().format(record))
        return True

    periodic.log.addFilter(note_fault)
    yield
    periodic.log.removeFilter(note_fault)
    if faults and not request.node.get_closest_marker("periodic_fault"):
        pytest.fail(f"{faults[0]}\nIf the test causes this error, mark it with `periodic_fault`.", pytrace=False)


@pytest.fixture(autouse=True)
def default_log_level() -> None:
    """Commands set the level of their process. What a later test finds in its log must not depend on that."""
    logging.getLogger().setLevel(logging.WARNING)


@pytest.fixture(autouse=True)
def restored_sigterm_handler() -> Iterator[None]:
    """Commands leave a handler behind. With it, the app of a later test would take its process for a web server."""
    handler = signal.getsignal(signal.SIGTERM)
    yield
    signal.signal(signal.SIGTERM, handler)


@pytest.fixture(autouse=True)
def repeatable_jitter(request: pytest.FixtureRequest) -> Iterator[None]:
    """On virtual time, random delays decide all races. Draw the same ones in each run, and others with `--seed`."""
    if not request.node.get_closest_marker("virtual_time"):
        yield
        return
    random.seed(repetitions.seed_offset)
    yield
    random.seed()


@pytest.fixture
def anyio_backend(request: pytest.FixtureRequest) -> tuple[str, dict[str, Any]]:
    """Async tests run on asyncio."""
    return "asyncio", {"loop_factory": VirtualLoop} if request.node.get_closest_marker("virtual_time") else {}


@pytest.fixture(scope="session")
def valkey_server() -> Iterator[Server]:
    """The session's Valkey; tests take `valkey`."""
    with Server() as server:
        yield server


@pytest.fixture
def valkey(request: pytest.FixtureRequest, valkey_server: Server) -> Iterator[Any]:
    """An empty standalone Valkey: `.url`, `.unix_url`, `.command(…)`."""
    if request.node.get_closest_marker("virtual_time"):
        with pytest.MonkeyPatch.context() as patch:
            yield VirtualRedis(patch)
    else:
        valkey_server.flush()
        yield valkey_server


@pytest.fixture(scope="session")
def redis7_server() -> Iterator[Server]:
    """The session's Redis 7.0; tests take `redis7`."""
    with Server(binary=need("redis-server")) as server:
        yield server


@pytest.fixture
def redis7(redis7_server: Server) -> Server:
    """An empty standalone redis-server of the system."""
    redis7_server.flush()
    return redis7_server


@pytest.fixture(scope="module")
def cluster_nodes() -> Iterator[Cluster]:
    """The module's cluster; tests take `cluster`. Ten idle seconds cost as much processor time as a new one."""
    with a_cluster() as cluster:
        yield cluster


@pytest.fixture
def cluster(cluster_nodes: Cluster) -> Cluster:
    """A healthy, empty Valkey cluster of three masters and three replicas; a test may break it."""
    cluster_nodes.heal()
    cluster_nodes.flush()
    return cluster_nodes


@pytest.fixture(scope="module")
def quorum_parts() -> Iterator[Quorum]:
    """The module's copies and voters; tests take `quorum`. Idle voters would cost more than new ones."""
    with a_quorum() as quorum:
        yield quorum


@pytest.fixture
def quorum(quorum_parts: Quorum) -> Quorum:
    """Three empty copies, all in sync, and their three voters; a test may break them."""
    quorum_parts.heal()
    quorum_parts.flush()
    return quorum_parts


@pytest.fixture(scope="session")
def s3_server() -> Iterator[S3Server]:
    """The session's S3 server; tests take `s3`."""
    with S3Server() as server:
        yield server


@pytest.fixture
def s3(s3_server: S3Server, monkeypatch: pytest.MonkeyPatch) -> S3Server:
    """An S3 server with an empty folder, `.url`. This process, and those that it starts, can log in there."""
    s3_server.flush()
    for name, value in s3_server.environment.items():
        monkeypatch.setenv(name, value)
    return s3_server
