"""`redbroker console` shows the pages without a worker, and allows changes only with --write."""

import signal
import subprocess

import httpx
import pytest

from tests.support.command import REDBROKER, failure
from tests.support.console import QUICK
from tests.support.servers import Server

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("flags", "may_create"), [((), False), (("--write",), True)])
def test_the_pages_open_until_ctrl_c(valkey: Server, flags: tuple[str, ...], may_create: bool) -> None:
    words = [*REDBROKER, "console", "--port", "0", "--storage", valkey.url, *flags]
    with subprocess.Popen(words, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            url = process.stdout.readline().strip()
            assert ("Create a topic" in httpx.get(f"{url}topics", **QUICK).text) == may_create
            error = failure(2, "console", "--port", url.rstrip("/").rpartition(":")[2])
            assert "is in use; fix: choose another with --port" in error
            process.send_signal(signal.SIGINT)
            assert process.wait(20) == 130
        finally:
            process.kill()
