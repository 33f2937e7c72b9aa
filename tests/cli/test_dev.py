"""`redbroker dev --copies 3`: what a newcomer does with it."""

import contextlib
import os
import re
import signal
import socket
from pathlib import Path

import orjson
import pytest

from examples.processes import Process
from tests.support.command import Result, command

pytestmark = pytest.mark.slow


def is_running(pid: int) -> bool:
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, 0)
        return True
    return False


@pytest.mark.usefixtures("new_python")
def test_a_copy_may_be_killed_and_nothing_is_left_at_the_end(tmp_path: Path) -> None:
    def start() -> tuple[Process, list[int], str]:
        dev = Process("dev", "--copies", "3", "--port", "0", "--data-dir", str(tmp_path))
        text = "\n".join(dev.last_lines)
        copies = [int(pid) for pid in re.findall(r"kill -9 (\d+)", text)]
        return dev, copies, re.findall(r"REDBROKER_STORAGE_URL=(\S+)", text)[0]

    def produce(text: str) -> Result:
        (tmp_path / "text").write_text(text)
        return command("produce", "story", "--file", str(tmp_path / "text"), "--storage", url)

    def replies() -> list[bytes]:
        """What the servers and voters reply to a program that does not know the password."""
        found = []
        ports = orjson.loads((folder / "cluster.json").read_bytes())
        for port in (*ports["copies"], *ports["voters"]):
            with socket.create_connection(("127.0.0.1", port)) as client:
                client.sendall(b"*1\r\n$4\r\nPING\r\n")
                found.append(client.recv(100).split()[0])
        return found

    folder = tmp_path / "cluster"
    dev, copies, url = start()
    try:
        assert "@" not in url, "programs of this user find the password, so an older storage_url stays valid"
        assert replies() == [b"-NOAUTH"] * 6
        assert (folder / "password").stat().st_mode & 0o777 == 0o600
        assert produce("before").code == 0
        os.kill(copies[0], signal.SIGKILL)
        assert produce("after").code == 0
    finally:
        dev.running.kill()  # so it can stop none of the others
        dev.running.wait()
    (folder / "password").unlink()  # a stored folder can lack it
    again, new, url = start()
    try:
        assert not any(map(is_running, copies))
        assert sorted(command("consume", "story", "--storage", url).lines) == ["after", "before"]
    finally:
        again.running.send_signal(signal.SIGINT)
        assert again.running.wait(20) == 0
    assert not any(map(is_running, new))
