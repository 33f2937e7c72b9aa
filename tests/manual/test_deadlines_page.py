"""The code of docs/guides/deadlines-and-requests.md works as a reader would follow it."""

import re
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from tests.manual.test_faststream_page import running_service
from tests.manual.test_queues_page import read_blocks, run_shell
from tests.support.servers import Server

pytestmark = pytest.mark.slow

PAGE = "deadlines-and-requests.md"
SEND, EVENTS, PLACE, SETTLE, TEST, *MODULES = read_blocks(PAGE)


@pytest.fixture
def saga(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[ModuleType]:
    """The example, with an empty database."""
    monkeypatch.chdir(tmp_path)
    module = import_module("examples.services.saga")
    yield module
    module.engine.dispose()
    del sys.modules[module.__name__]


def test_the_saga_of_the_page_is_that_of_the_example(saga: ModuleType) -> None:
    without_docstrings = re.sub(r' +""".*"""\n+', "", Path(saga.__file__).read_text())
    for declaration in EVENTS.split("\n\n\n"):
        assert declaration in without_docstrings
    assert PLACE in without_docstrings
    assert SETTLE in without_docstrings


@pytest.mark.usefixtures("saga")
def test_the_test_of_the_page_passes() -> None:
    names: dict[str, Any] = {}
    exec(TEST, names)
    names["test_only_a_late_payment_is_refunded"]()


async def test_the_first_event_comes_after_its_delay(saga: ModuleType) -> None:
    async with saga.app.test() as t:
        await eval(SEND.removeprefix("await "), vars(saga))
        await t.advance("14m")
        assert await t.sent(saga.checkout) == []
        await t.advance("2m")
        assert await t.sent(saga.checkout) == [saga.Overdue(7)]


async def test_a_request_gets_its_reply_or_its_answer_from_another_process(valkey: Server, tmp_path: Path) -> None:
    for block in MODULES:  # the first line of each names its file
        text = block.replace("RedBroker()", f"RedBroker({valkey.url!r})")
        text = text.replace('timeout="2s"', 'timeout="60s"')  # the service has to start
        (tmp_path / block.split()[1]).write_text(text)
    async with running_service("pricing:app", tmp_path, PAGE):
        output = await run_shell("python ask.py", tmp_path)
    assert output.splitlines() == re.findall(r"print\(.*  # (.*)", MODULES[-1])
