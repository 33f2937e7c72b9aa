"""A program that tests start as a fork behaves like a new process."""

import asyncio
import os
import signal
import subprocess
import sys
from subprocess import PIPE

import pytest

from tests.support.programs import run_program
from tests.support.warm_python import WARM
from tests.system.faults.apart import NotPermitted, a_network

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="other systems start new processes")]

IS_FORK = "import sys; print('redbroker.engine' in sys.modules)"
SHOWS = """
import atexit, os, sys
atexit.register(print, "ended")
print(__name__, sys.argv, os.getppid(), os.getsid(0) == os.getpid(), os.getcwd(), os.environ.get("GIVEN"), input())
print(len(os.listdir("/proc/self/fd")), file=sys.stderr)
sys.exit(7)
"""


def test_a_fork_gets_and_returns_the_same_as_a_new_process() -> None:
    fork, new = (
        subprocess.run(
            [*python, "-c", SHOWS, "a b"],
            input=b"line\n",
            env=os.environ | {"GIVEN": "yes"},
            capture_output=True,
            start_new_session=True,
        )
        for python in (WARM, [sys.executable])
    )
    assert (fork.returncode, fork.stdout, fork.stderr) == (new.returncode, new.stdout, new.stderr)
    assert (fork.returncode, fork.stdout.split()[-3:]) == (7, [b"yes", b"line", b"ended"])


def test_a_fork_can_be_killed() -> None:
    with subprocess.Popen([*WARM, "-c", "input()"], stdin=PIPE) as process:
        process.kill()
        assert process.wait() == -signal.SIGKILL


async def test_asyncio_waits_for_a_fork() -> None:
    process = await asyncio.create_subprocess_exec(*WARM, "-c", f"{IS_FORK}; sys.exit(7)", stdout=PIPE)
    assert await process.communicate() == (b"True\n", None)
    assert process.returncode == 7


def test_a_fork_has_the_network_of_the_test() -> None:
    program = "import os; print(os.readlink('/proc/self/ns/net'))"
    outside = run_program(program, python=WARM)
    try:
        with a_network():
            assert outside != run_program(program, python=WARM) == run_program(program)
    except NotPermitted as why:
        pytest.skip(str(why))


def test_only_a_new_process_can_have_other_settings_of_python(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_program(IS_FORK, python=WARM) == "True\n"
    monkeypatch.setenv("PYTHONHASHSEED", "4711")
    assert run_program(IS_FORK, python=WARM) == "False\n"


@pytest.mark.usefixtures("new_python")
def test_a_test_can_ask_for_new_processes() -> None:
    assert run_program(IS_FORK, python=WARM) == "False\n"
