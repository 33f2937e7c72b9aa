"""Starts Python programs as forks of a process that has imported RedBroker. Also a plugin of pytest.

Tests start hundreds of programs, and the imports of each take half a second. So on Linux, `subprocess.Popen` is a
subclass during the tests. It forks `python -m` with one of our modules, and each program whose first words are `WARM`.
The fork has the arguments, the environment, the folder and the streams that the test has given, and is a child of the
test's process.

Forks have imported more than the program does, and share their hash seed. A test that must see the real start of a
program takes the fixture `new_python`.
"""

import contextlib
import ctypes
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
NOT_FOR_FORKS = ("executable", "preexec_fn", "pass_fds", "shell", "extra_groups", "user", "umask")
PR_SET_CHILD_SUBREAPER = 36
SEND_STREAMS = "import socket, sys; socket.send_fds(socket.socket(fileno=int(sys.argv[1])), [b'.'], [0, 1, 2])"
"""A program that sends its standard streams through a socket, and ends."""
PLAIN_POPEN = subprocess.Popen


def surroundings(environment: Any) -> tuple[object, ...]:
    """What Python reads before it runs any code, and what a fork cannot change."""
    variables = {name: value for name, value in environment.items() if name.startswith(("PYTHON", "LC_", "LANG", "TZ"))}
    return variables, os.getpid()


class Forks:
    """The process of `tests.support.fork_server`. It starts with the first request, and ends with this process."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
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

    def build_request(self, command: Any, options: dict[str, Any]) -> dict[str, Any] | None:
        """Return the request for a fork with these arguments of `Popen`, or None if they need a new process."""
        words = list(map(os.fsdecode, command)) if isinstance(command, list | tuple) else []
        is_ours = words[:2] == [sys.executable, "-m"] and words[2].partition(".")[0] in OURS
        if not is_ours and tuple(words[:2]) != WARM:
            return None
        folder = Path(options.get("cwd") or ".").resolve()
        environment = dict(os.environ if options.get("env") is None else options["env"])
        if (
            any(options.get(name) for name in NOT_FOR_FORKS)
            or has_terminal(options)
            or (folder / "redbroker").resolve() != (self._folder / "redbroker").resolve()  # another version
            or surroundings(environment) != self.surroundings
        ):
            return None
        return {
            "words": words[1:] if is_ours else words[2:],
            "environment": {os.fsdecode(name): os.fsdecode(value) for name, value in environment.items()},
            "folder": str(folder),
            **{name: options.get(name) for name in ("group", "start_new_session", "process_group")},
        }


def has_terminal(options: dict[str, Any]) -> bool:
    """Return whether a process with these options of `Popen` has a terminal as one of its standard streams."""
    for number, name in enumerate(("stdin", "stdout", "stderr")):
        stream = number if options.get(name) is None else options[name]
        if os.isatty(stream if isinstance(stream, int) else stream.fileno()):
            return True
    return False


def build_forking_popen(forks: Forks) -> type[subprocess.Popen[Any]]:
    """Return a subclass of `subprocess.Popen` whose process is a fork, if the command allows that."""

    class ForkingPopen(subprocess.Popen):
        def __init__(self, args: Any, **options: Any) -> None:
            """Let `Popen` create its pipes for a tiny program, and then put a fork with those pipes in its place."""
            request = forks.build_request(args, options)
            if request is None:
                super().__init__(args, **options)
                return
            receiver, sender = socket.socketpair()
            with receiver:
                with sender:
                    command = [sys.executable, "-I", "-S", "-c", SEND_STREAMS, str(sender.fileno())]
                    super().__init__(command, **options | {"pass_fds": [sender.fileno()]})
                _, streams, _, _ = socket.recv_fds(receiver, 1, 3)
            os.waitpid(self.pid, 0)
            try:
                self.pid = forks.fork(request, streams)
            finally:
                for stream in streams:
                    os.close(stream)
            self.args = args

    return ForkingPopen


@contextlib.contextmanager
def forking(folder: Path, *, at_once: bool = False) -> Iterator[None]:
    """In this block, programs with the `redbroker` of this folder are forks. It must also have `tests`."""
    with pytest.MonkeyPatch.context() as patch, contextlib.closing(Forks(folder)) as server:
        if sys.platform == "linux":
            if at_once:
                server.start()
            patch.setattr(subprocess, "Popen", build_forking_popen(server))
        yield


@pytest.fixture(scope="session", autouse=True)
def forks(request: pytest.FixtureRequest) -> Iterator[None]:
    has_many_tests = hasattr(request.config, "workerinput")  # in a process of pytest-xdist
    with forking(ROOT, at_once=has_many_tests):  # so that the first of them need not wait for it
        yield


@pytest.fixture
def new_python(monkeypatch: pytest.MonkeyPatch) -> None:
    """The programs of this test are no forks, and import everything themselves."""
    monkeypatch.setattr(subprocess, "Popen", PLAIN_POPEN)
