"""The commands of docs/guides/security.md run, as they are written there."""

import os
import re
import shlex
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.command import command
from tests.support.repetitions import quick_and_long
from tests.support.servers import Server, free_port

pytestmark = pytest.mark.slow


PAGE = Path(__file__).parents[2] / "docs" / "guides" / "security.md"
DETAILS = PAGE.parents[1] / "reference" / "details" / PAGE.name


@pytest.mark.needs("kcat", "openssl")
@pytest.mark.parametrize("all_in_shell", quick_and_long(False, True))
def test_ten_commands_lead_to_tls_a_login_and_permissions(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, all_in_shell: bool
) -> None:
    """The quick case runs the short commands of `redbroker` in this process: their starts take most of the time."""
    start, send, *_ = re.findall(r"^```sh\n(.*?)^```", PAGE.read_text(), re.M | re.S)
    assert len(re.sub(r"<<END$.*?^END$", "", start + send, flags=re.M | re.S).splitlines()) <= 10

    def adapted(script: str) -> str:
        script = script.replace("0.0.0.0", "127.0.0.1")
        return script.replace("redis://127.0.0.1:6379", valkey.url).replace("9094", str(port))

    def run(script: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            ["bash", "-c", script],
            cwd=tmp_path,
            env=environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60,
        )

    port = free_port()
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    *before, worker = adapted(start).splitlines()
    exports = "\n".join(line for line in before if line.startswith("export"))
    short_commands = [] if all_in_shell else [line for line in before if line.startswith("redbroker ")]
    prepared = run("\n".join(["set -e", *(line for line in before if line not in short_commands)]))
    assert prepared.returncode == 0, prepared.stderr
    monkeypatch.chdir(tmp_path)
    for name, value in re.findall(r"(\w+)=(\S+)", exports):
        monkeypatch.setenv(name, value)
    for line in short_commands:
        result = command(*shlex.split(line)[1:])
        assert result.code == 0, result.err
    with subprocess.Popen(
        ["bash", "-c", f"{exports}\nexec {worker}"], cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True
    ) as process:
        try:
            assert process.stdout is not None
            assert "sasl_ssl" in process.stdout.readline()
            sent = run(send)
            assert (sent.returncode, sent.stderr) == (0, "% Reading configuration from file kcat.conf\n")
            assert "authorization failed" in run(send.replace("-t orders", "-t other")).stderr.lower()
            assert "The login failed" in run(f"sed -i '/password/s/=.*/=wrong/' kcat.conf\n{send}").stderr
        finally:
            process.terminate()
    if all_in_shell:
        assert run(f"{exports}\nredbroker consume orders -o start").stdout == "hello\n"
    else:
        assert command("consume", "orders", "-o", "start").out == "hello\n"


def test_the_other_commands_of_the_page_run(valkey: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    monkeypatch.setenv("REDBROKER_KEY_PREFIX", f"page{time.time_ns()}")
    text = PAGE.read_text() + DETAILS.read_text()
    commands = re.findall(r"^(?:\| [^|]+\| `| +)?redbroker ((?:acl|quota) [^`#\n]+)", text, re.M)
    assert len(commands) >= 13
    for words in commands:
        result = command(*shlex.split(words))
        assert result.code == 0, (words, result.err)
