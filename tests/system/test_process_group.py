"""The end of the shell that has started the tests continues no paused server."""

import subprocess
import sys

import pytest

from tests.support.programs import ROOT

PROGRAM = """
import os, signal, subprocess, sys, time
from tests.support.process_group import no_orphan

shell = os.getpid()
if os.fork():
    sys.exit(os.wait()[1])
os.setpgid(0, 0)
signal.signal(signal.SIGHUP, signal.SIG_IGN)  # as nohup does
if sys.argv[1] == "True":
    member = no_orphan()
    os.write(member.stdin.fileno(), b".")
    member.stdout.read(1)
server = subprocess.Popen(["sleep", "60"])
server.send_signal(signal.SIGSTOP)
os.waitpid(server.pid, os.WUNTRACED)
os.kill(shell, signal.SIGKILL)
while os.getppid() == shell:
    time.sleep(0.01)
print(os.waitpid(server.pid, os.WCONTINUED | os.WNOHANG) == (0, 0))
server.kill()
"""


@pytest.mark.parametrize("kept", [True, False])
def test_a_server_stays_paused_only_if_its_group_is_no_orphan(kept: bool) -> None:
    words = [sys.executable, "-c", PROGRAM, str(kept)]
    done = subprocess.run(words, cwd=ROOT, start_new_session=True, capture_output=True, text=True, timeout=60)
    assert done.stdout == f"{kept}\n", done.stderr
