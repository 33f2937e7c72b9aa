"""The code and the commands of docs/guides/from-faststream.md work as a reader would follow them."""

import asyncio
import contextlib
import json
import re
import sys
from collections.abc import AsyncIterator, Iterator
from importlib import import_module
from pathlib import Path

import httpx
import pytest

from redbroker import Context
from tests.manual.test_queues_page import GUIDES, URL, make_environment, read_blocks, run_shell
from tests.support.servers import Server

pytestmark = pytest.mark.slow

PAGE = "from-faststream.md"


@pytest.fixture
def project(valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A folder with the modules of the page. The first line of each block names its file."""
    for block in read_blocks(PAGE):
        (tmp_path / block.split()[1]).write_text(block.replace(URL, valkey.url))
    monkeypatch.syspath_prepend(tmp_path)
    yield tmp_path
    for path in tmp_path.glob("*.py"):
        sys.modules.pop(path.stem, None)


@contextlib.asynccontextmanager
async def running_service(target: str, folder: Path, page: str = PAGE) -> AsyncIterator[None]:
    """Run `redbroker run` during the block."""
    assert f"`redbroker run {target}`" in (GUIDES / page).read_text()
    command = [sys.executable, "-m", "redbroker", "run", target]
    process = await asyncio.create_subprocess_exec(*command, cwd=folder, env=make_environment())
    try:
        yield
    finally:
        process.terminate()
        await process.wait()


async def test_the_first_handler_sends_its_result(valkey: Server, project: Path) -> None:
    [session] = read_blocks(PAGE, "console")
    commands = re.findall(r"^\$ (.*)", session, re.M)
    shown_output = session.partition(f"{commands[-1]}\n")[2]
    async with running_service("billing:app", project):
        assert await run_shell("\n".join(commands), project, REDBROKER_STORAGE_URL=valkey.url) == shown_output


@pytest.mark.usefixtures("project")
def test_the_factory_gives_a_handler_its_dependency_and_closes_it() -> None:
    charges = []

    def accept_charge(request: httpx.Request) -> httpx.Response:
        charges.append((request.url.path, json.loads(request.content)))
        return httpx.Response(204)

    fake_bank = httpx.AsyncClient(base_url="http://127.0.0.1", transport=httpx.MockTransport(accept_charge))
    with import_module("main").create_app(fake_bank).test() as t:
        t.send("orders", import_module("billing").Order(id=1, cents=500), key="ann")
        assert not fake_bank.is_closed

    assert charges == [("/charges/1", {"customer": "ann", "cents": 500})]
    assert fake_bank.is_closed


@pytest.mark.usefixtures("project")
def test_a_charge_outlasts_an_outage_of_the_bank() -> None:
    bank = {"is_up": False, "charges": 0}

    def accept_charge(_: httpx.Request) -> httpx.Response:
        if not bank["is_up"]:
            raise httpx.ConnectError("refused")
        bank["charges"] += 1
        return httpx.Response(204)

    fake_bank = httpx.AsyncClient(base_url="http://127.0.0.1", transport=httpx.MockTransport(accept_charge))
    with import_module("main").create_app(fake_bank).test() as t:
        t.send("orders", import_module("billing").Order(id=1, cents=500), key="ann")
        t.advance(60)
        bank["is_up"] = True
        t.advance(60)
        assert not t.records("payments.dlq")
        assert t.failures
    assert bank["charges"] == 1


@pytest.mark.usefixtures("project")
async def test_a_process_that_only_sends_runs_no_lifespan() -> None:
    fake_bank = httpx.AsyncClient(transport=httpx.MockTransport(lambda _: httpx.Response(204)))
    async with import_module("main").create_app(fake_bank).sending():
        pass
    assert not fake_bank.is_closed


@pytest.mark.usefixtures("project")
def test_the_middleware_sees_each_call_and_its_error(capsys: pytest.CaptureFixture[str]) -> None:
    app = import_module("timed_billing").app
    billing = import_module("billing")

    @billing.invoices.subscribe(group="mails", dlq="invoices.dlq")
    async def mail(_: object) -> None:
        raise LookupError("no address")

    with app.test() as t:
        t.send(billing.orders, billing.Order(id=1, cents=500), key="ann")
        assert len(t.records("invoices.dlq")) == 1

    printed = re.sub(r"\d+\.\d{3}", "N", capsys.readouterr().out)
    assert printed.splitlines() == ["billing took N s", "mails failed: no address", "mails took N s"]


@pytest.mark.usefixtures("project")
def test_only_a_send_passes_a_header_on() -> None:
    billing = import_module("billing")

    @billing.orders.subscribe(group="copies")
    async def copy(_: object, ctx: Context) -> None:
        value = dict(ctx.headers)["correlation_id"]
        await ctx.send("copies", "a copy", key=ctx.key, headers=[("correlation_id", value)])

    with billing.app.test() as t:
        t.send(billing.orders, billing.Order(id=1, cents=500), key="ann", headers=[("correlation_id", b"c-1")])
        [invoice] = t.records(billing.invoices)
        [copied] = t.records("copies")

    assert "correlation_id" not in dict(invoice.headers)
    assert dict(copied.headers)["correlation_id"] == b"c-1"
