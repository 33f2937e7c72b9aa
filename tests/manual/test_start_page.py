"""The tutorial, docs/start.md, works as it is written."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from pathlib import Path

import httpx
import pytest

from tests.support.servers import free_port, wait_until

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("as_a_reader")]


PAGE = (Path(__file__).parents[2] / "docs" / "start.md").read_text()
FILES = {name: code for code, name in re.findall(r"^```python\n(# (\S+\.py)\n.*?)^```", PAGE, re.M | re.S)}
"""Each block as a reader copies it. The page's line numbers count the comment with the name."""


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    for name, code in FILES.items():
        (tmp_path / name).write_text(code)
    return tmp_path


def test_its_services_pass_its_tests(
    shop: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.syspath_prepend(shop)
    try:
        tests = import_module("test_shop")
        tests.test_an_order_is_billed_and_mailed(capsys)
    finally:
        for name in FILES:
            sys.modules.pop(name.removesuffix(".py"), None)


class Terminals:
    """Runs the commands of the page. `left` has those that have not run yet, each with what it prints."""

    def __init__(self, folder: Path) -> None:
        blocks = "".join(re.findall(r"^```console\n(.*?)^```", PAGE, re.M | re.S))
        self.left = [each.splitlines() for each in blocks.split("$ ")[1:]]
        variables = dict(re.findall(r"^export (\w+)=(.*)", PAGE, re.M))
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self.folder = folder
        self.environment = {**os.environ, **variables, "PATH": path, "PYTHONUNBUFFERED": "1"}

    def run(self, count: int) -> None:
        for _ in range(count):
            line, *printed = self.left.pop(0)
            done = subprocess.run(line.split(), cwd=self.folder, env=self.environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            assert not [each for each in printed if each not in done.stdout], done.stdout

    def repeat(self) -> None:
        """Run the next command, which changes nothing, until it prints what the page shows."""
        line, *printed = self.left.pop(0)

        def prints_all() -> bool:
            done = subprocess.run(line.split(), cwd=self.folder, env=self.environment, capture_output=True, text=True)
            assert done.returncode == 0, done.stdout + done.stderr
            print(done.stdout)
            return all(part in done.stdout for expected in printed for part in expected.split(" … "))

        wait_until(prints_all, what=line)

    @contextmanager
    def running(self, line: str, *more: str, exit_code: int = 0) -> Iterator[Path]:
        """Run a command until the block ends with Ctrl-C. The file has its output."""
        assert f"{line}\n" in PAGE or f"`{line}`" in PAGE
        output = self.folder / f"{line.split()[-1]}.log"
        with output.open("w") as file:
            process = subprocess.Popen(
                [*line.split(), *more], cwd=self.folder, env=self.environment, stdout=file, stderr=file
            )
        try:
            yield output
        finally:
            process.send_signal(signal.SIGINT)
            with suppress(subprocess.TimeoutExpired):
                process.wait(30)
            process.kill()
        assert process.wait() == exit_code, output.read_text()


def prints(output: Path, text: str) -> None:
    assert text in PAGE
    wait_until(lambda: text in output.read_text(), what=text)


def find_in_console(terminals: Terminals, key: str) -> str:
    """Start the console, and return the page that its search field leads to."""
    port = free_port()
    with terminals.running("redbroker console", "--port", str(port), exit_code=128 + signal.SIGINT) as console:
        wait_until(lambda: f"http://127.0.0.1:{port}" in console.read_text(), what="the console")
        return httpx.get(f"http://127.0.0.1:{port}/find?q={key}", follow_redirects=True, timeout=30).text


@pytest.mark.long
def test_all_steps_after_the_installation(shop: Path) -> None:
    terminals = Terminals(shop)
    with ExitStack() as stack:
        with terminals.running("redbroker run billing:app"):
            terminals.run(2)
            line, *first_mails = terminals.left.pop(0)
            mailer = stack.enter_context(terminals.running(line))
            for mail in first_mails:
                prints(mailer, mail)
            terminals.run(4)
            prints(mailer, "to cid: please pay 2400 cents for order 4")
            terminals.repeat()
            assert "KeyError" in find_in_console(terminals, "bob")
            assert "to bob: please pay" not in mailer.read_text()

        wrong, right = re.findall(r"^TAX_PERCENT = .*", PAGE, re.M)
        (shop / "billing.py").write_text(FILES["billing.py"].replace(wrong, right))
        with terminals.running("redbroker run billing:app") as billing:
            prints(mailer, "to bob: please pay 6100 cents for order 2")
            terminals.repeat()
    assert not terminals.left
    assert "WARNING" not in billing.read_text() + mailer.read_text()
    assert sorted(re.findall(r"thank you for order (\d)", mailer.read_text())) == ["1", "2", "3", "4"]
    assert re.findall(r"please pay .* for order (\d)", mailer.read_text()) == ["1", "4", "2", "3"]
