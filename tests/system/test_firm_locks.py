"""Real processes: which jobs move after a cut, a crash, a stop and an outage, and which keep their lock time.

The referee is the file in which the processes note what they begin (`tests/support/locks_service.py`). Each job with a
limit has another one behind it, which would start if its permit ended.
"""

import contextlib
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

import pytest

from redbroker.engine.keys import GroupKeys
from tests.support.closing_proxy import ClosingProxy
from tests.support.servers import Server, free_port, wait_until
from tests.support.worker_process import WorkerProcess

pytestmark = pytest.mark.slow

SERVICE = Path(__file__).parents[1] / "support" / "locks_service.py"
FIRM_JOBS = ("limited", "keyed", "once", "explicit", "single")
ALL_JOBS = ("plain", *FIRM_JOBS)
Process = subprocess.Popen[bytes]


class Service:
    """The processes of the service. Each reaches Redis, or a worker, through a proxy of its own."""

    def __init__(self, stack: contextlib.ExitStack, server: Server, folder: Path, scheme: str) -> None:
        self.server = server
        self.lock = "1m"
        self.proxies: dict[Process, ClosingProxy] = {}
        self._stack = stack
        self._scheme = scheme
        self._notes_path = folder / "notes"
        self._notes_path.touch()

    def _build_command(self, url: str, *flags: str) -> list[str]:
        return [sys.executable, str(SERVICE), url, str(self._notes_path), self.lock, *flags]

    def open_proxies(self) -> None:
        """Prepare the ways to the storage for three processes."""
        is_direct = self._scheme == "redis"
        ports = [self.server.port if is_direct else free_port() for _ in range(3)]
        self._unused_proxies = [self._stack.enter_context(ClosingProxy(port)) for port in ports]
        if not is_direct:
            listeners = [
                f"l{port}=plaintext://127.0.0.1:{port},advertise=127.0.0.1:{proxy.port}"
                for port, proxy in zip(ports, self._unused_proxies, strict=True)
            ]
            self._stack.enter_context(WorkerProcess(self.server.url, listeners=" ".join(listeners))).wait_ready()

    def send(self, what: str) -> None:
        subprocess.run(self._build_command(self.server.url, f"sends-{what}"), check=True)

    def start(self, *flags: str) -> Process:
        """Start a process, and wait until it is present in its groups."""
        proxy = self._unused_proxies.pop()
        command = self._build_command(f"{self._scheme}://127.0.0.1:{proxy.port}", *flags)
        process = self._stack.enter_context(subprocess.Popen(command))
        self._stack.callback(process.kill)
        self.proxies[process] = proxy
        for group in ("mixed", "locked", "thumbnails"):
            key = GroupKeys("rb", group).presence
            wait_until(lambda key=key: self.server.command("HLEN", key) > len(self.proxies), 60, "it is present")
        return process

    def start_with_jobs(self, *flags: str) -> Process:
        """Start a process, and wait until it runs one job of each kind."""
        process = self.start(*flags)
        self.send("jobs")
        self.wait_for_starts(1, *ALL_JOBS)
        return process

    def read_times(self, what: str) -> list[float]:
        lines = [line.split() for line in self._notes_path.read_text().splitlines()]
        return [float(time_s) for name, _, time_s in lines if name == what]

    def wait_for_starts(self, count: int, *names: str, timeout_s: float = 30) -> None:
        for name in names:
            wait_until(lambda name=name: len(self.read_times(name)) >= count, timeout_s, f"start {count} of {name}")

    def list_repeated(self) -> list[str]:
        return [name for name in ALL_JOBS if len(self.read_times(name)) > 1]


@pytest.fixture(params=["redis", pytest.param("kafka", marks=pytest.mark.long)])
def service(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Service]:
    with contextlib.ExitStack() as stack:
        server = stack.enter_context(Server("--appendonly", "yes"))
        service = Service(stack, server, tmp_path, request.param)
        service.open_proxies()
        yield service


def test_a_cut_moves_only_the_plain_job(service: Service) -> None:
    owner = service.start_with_jobs()
    service.start()
    service.proxies[owner].stop()
    service.wait_for_starts(2, "plain")
    time.sleep(1.5)
    assert service.list_repeated() == ["plain"]


@pytest.mark.long
def test_after_a_kill_the_other_jobs_move_when_their_locks_end(service: Service) -> None:
    owner = service.start_with_jobs()
    service.start()
    owner.kill()
    killed_s = time.time()
    service.wait_for_starts(2, *ALL_JOBS, timeout_s=70)
    assert service.read_times("plain")[1] - killed_s < 5
    for name in FIRM_JOBS:
        assert 39 < service.read_times(name)[1] - killed_s < 66, name


def test_a_process_that_ends_by_itself_frees_all(service: Service) -> None:
    owner = service.start_with_jobs()
    service.start()
    owner.terminate()
    assert owner.wait() == 0
    service.wait_for_starts(2, *ALL_JOBS)


@pytest.mark.long
def test_threads_keep_their_permits_while_their_process_lives_on(service: Service) -> None:
    owner = service.start_with_jobs("lives-on")
    service.start()
    owner.terminate()
    service.wait_for_starts(1, "stopped")
    time.sleep(12)
    assert not {"limited", "keyed", "single"} & set(service.list_repeated())
    owner.kill()
    service.wait_for_starts(2, *ALL_JOBS, timeout_s=10)


@pytest.mark.long
@pytest.mark.parametrize("outage", ["proxies", "frozen", "restart"])
def test_an_outage_for_all_processes_ends_no_lock_and_hides_no_death(service: Service, outage: str) -> None:
    service.lock = "20s"
    owner = service.start_with_jobs()
    service.start()
    owner.send_signal(signal.SIGSTOP)  # so the other process returns first
    if outage == "proxies":
        for proxy in service.proxies.values():
            proxy.stop()
        time.sleep(25)
        for proxy in service.proxies.values():
            proxy.start()
    elif outage == "frozen":
        service.server.process.send_signal(signal.SIGSTOP)
        time.sleep(25)
        service.server.process.send_signal(signal.SIGCONT)
    else:
        service.server.kill()
        time.sleep(25)
        service.server.start()
    time.sleep(5)
    owner.send_signal(signal.SIGCONT)
    time.sleep(20)
    assert service.list_repeated() == []
    owner.kill()
    service.wait_for_starts(2, "explicit", "single", timeout_s=26)


@pytest.mark.long
def test_a_record_that_kills_its_process_reaches_the_next_ones_more_slowly(service: Service) -> None:
    for _ in range(3):
        service.start()
    service.send("upload")
    service.wait_for_starts(3, "crash", timeout_s=60)
    first_gap_s, second_gap_s = (later - earlier for earlier, later in pairwise(service.read_times("crash")))
    assert first_gap_s < 8
    assert 12 < second_gap_s < 22
