"""Starts Python programs as forks of a process that has imported RedBroker. Also a plugin of pytest.

Tests start hundreds of programs, and the imports of each take half a second. So on Linux, `subprocess.Popen` forks
`python -m` with one of our modules, and each program whose first words are `WARM`. The fork has the arguments, the
environment, the folder and the streams that the test has given, and is a child of the test's process.

Forks have imported more than the program does, and share their hash seed. A test that must see the real start of a
program takes the fixture `new_python`.
"""

import contextlib
import ctypes
import inspect
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

ROOT = Path(__file__).parents[2]
WARM = (sys.executable, "-Xwarm")
"""For `[*WARM, "-c", program]`. Python itself ignores this option."""
OURS = ("redbroker", "examples", "tests")
NOT_FOR_FORKS = ("executable", "preexec_fn", "pass_fds", "shell", "gids", "uid")
PR_SET_CHILD_SUBREAPER = 36

execute_child = subprocess.Popen._execute_child


def surroundings(environment: Any) -> tuple[object, ...]:
    """What Python reads before it runs any code, and what a fork cannot change."""
    variables = {name: value for name, value in environment.items() if name.startswith(("PYTHON", "LC_", "LANG", "TZ"))}
    return variables, os.getpid()


class Forks:
    """The process of `tests.support.fork_server`. It starts with the first request, and ends with this process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._otherwise = subprocess.Popen._execute_child
        self.surroundings = surroundings(os.environ)
        self._environment = dict(os.environ)
        self._lock = threading.Lock()
        self._server: subprocess.Popen[bytes] | None = None

    def fork(self, request: dict[str, Any], streams: list[int]) -> int:
        """Return the id of a new process. It is an orphan for a moment, and then this process adopts it."""
        prctl = ctypes.CDLL(None).prctl
        reply, its_end = socket.socketpair()
        with self._lock, reply, open("/proc/thread-self/ns/net") as net, open("/proc/thread-self/ns/mnt") as mnt:
            with its_end:
                if self._server is None:
                    self.start()
                prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
                descriptors = [its_end.fileno(), net.fileno(), mnt.fileno(), *streams]
                socket.send_fds(self._requests, [json.dumps(request).encode()], descriptors)
            pid = reply.recv(20)
            prctl(PR_SET_CHILD_SUBREAPER, 0, 0, 0, 0)
        assert pid, "tests.support.fork_server has failed; fix: run it, and read its error"
        return int(pid)

    def start(self) -> None:
        self._requests, its_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with its_end:
            self._server = subprocess.Popen(
                [sys.executable, "-m", "tests.support.fork_server", str(its_end.fileno())],
                cwd=self._folder,
                env=self._environment,
                pass_fds=[its_end.fileno()],
                stdin=-1,
                stdout=-1,
                stderr=-1,
            )

    def close(self) -> None:
        if self._server is not None:
            self._requests.close()
            self._server.communicate()

    def execute_child(self, process: Any, *arguments: Any) -> None:
        """Replaces the method of `Popen` that starts the process."""
        given = inspect.signature(execute_child).bind(process, *arguments).arguments
        words = given["args"] if isinstance(given["args"], list | tuple) else []
        words = list(map(os.fsdecode, words))
        folder = Path(given["cwd"] or ".").resolve()
        environment = dict(os.environ if given["env"] is None else given["env"])
        ends = [given[name] for name in ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")]
        streams = [number if end == -1 else end for number, end in enumerate((ends[0], ends[3], ends[5]))]
        is_ours = words[:2] == [sys.executable, "-m"] and words[2].partition(".")[0] in OURS
        if (
            not (is_ours or tuple(words[:2]) == WARM)
            or any(given[name] for name in NOT_FOR_FORKS)
            or any(map(os.isatty, streams))
            or (folder / "redbroker").resolve() != (self._folder / "redbroker").resolve()  # another version
            or surroundings(environment) != self.surroundings
        ):
            return self._otherwise(process, *arguments)
        request = {name: given[name] for name in ("gid", "start_new_session", "process_group")} | {
            "words": words[1 if is_ours else 2 :],
            "environment": {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()},
            "folder": str(folder),
        }
        process.pid = self.fork(request, streams)
        process._child_created = True
        return process._close_pipe_fds(*ends)


@contextlib.contextmanager
def forking(folder: Path, *, at_once: bool = False) -> Iterator[None]:
    """In this block, programs with the `redbroker` of this folder are forks. It must also have `tests`."""
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(Forks(folder)) as server:
        if sys.platform == "linux":
            if at_once:
                server.start()
            patch.setattr(subprocess.Popen, "_execute_child", lambda *arguments: server.execute_child(*arguments))
        yield


@pytest.fixture(scope="session", autouse=True)
def forks(request: pytest.FixtureRequest) -> Iterator[None]:
    has_many_tests = hasattr(request.config, "workerinput")  # in a process of pytest-xdist
    with forking(ROOT, at_once=has_many_tests):  # so that the first of them need not wait for it
        yield


@pytest.fixture
def new_python(monkeypatch: pytest.MonkeyPatch) -> None:
    """The programs of this test are no forks, and import everything themselves."""
    monkeypatch.setattr(subprocess.Popen, "_execute_child", execute_child)
