"""The examples of docs/guides/sdk.md, the README and the SDK's classes run with a real server.

The examples of a page run one after the other. Those of a class must use all its methods.
"""

import ast
import inspect
import re
from pathlib import Path
from typing import Any

import pytest
from prometheus_client import CollectorRegistry

import redbroker
from redbroker.app.app import TypedTopic
from redbroker.app.testing.app_test import AppTest
from redbroker.features.jobs.app.queue import Queue
from tests.interface.sdk import INTERNAL
from tests.support.servers import Server

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
PAGE = ROOT / "docs" / "guides" / "sdk.md"
EXAMPLES = [
    "avro_orders",
    "enrichment",
    "hello",
    "job_queue",
    "replay",
    "shop_sessions",
    "sync_script",
    "web_service",
    "word_count",
    "worker_pool",
]


async def run(source: str, place: str, names: dict[str, Any]) -> None:
    """Run a block of code that may contain `await`, as in a REPL."""
    code = compile(source, place, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT, True)
    result = eval(code, names)
    if inspect.isawaitable(result):
        await result


def examples_of(name: str) -> list[str]:
    found = re.findall(r"^```python\n(.*?)^```", PAGE.with_name(name).read_text(), re.M | re.S)
    assert found
    return found


@pytest.mark.parametrize("name", [PAGE.name, "jobs.md", "schemas.md", "services.md"])
async def test_the_examples_of_the_page_run(valkey: Server, name: str) -> None:
    blocks = examples_of(name)
    assert len(blocks) >= 4
    names: dict[str, Any] = {"__name__": "sdk_page"}
    for number, block in enumerate(blocks, 1):
        source = block.replace("redis://localhost:6379", valkey.url)
        await run(source, f"{name}, block {number}", names)


async def test_the_service_of_the_readme_runs() -> None:
    [block] = re.findall(r"^```python\n(.*?)^```", (ROOT / "README.md").read_text(), re.M | re.S)
    names: dict[str, Any] = {"__name__": "readme"}
    exec(compile(block, "README.md", "exec", dont_inherit=True), names)
    async with names["app"].test() as t:
        await t.send("orders", names["Order"](id=7, cents=500), key="ann")
        assert await t.sent("invoices") == [{"order": 7}]


async def test_the_service_of_the_page_for_celery_users_runs() -> None:
    blocks = re.findall(
        r"^```python\n(.*?)^```", (ROOT / "docs" / "guides" / "from-celery.md").read_text(), re.M | re.S
    )
    names: dict[str, Any] = {"__name__": "from_celery"}
    exec(compile("".join(blocks), "from-celery.md", "exec", dont_inherit=True), names)

    @names["tasks"].function
    async def like_celery(job: redbroker.Job) -> None:
        raise redbroker.TryAgain("30s") if job.attempt == 1 else ValueError("once")

    async with names["app"].test() as t:
        sent = await names["write_invoice"].send(1)
        assert await sent.result() == "1-en.pdf"
        await like_celery.send()
        await t.advance(3600)
        assert [type(error) for _, error in t.failures] == [redbroker.TryAgain, ValueError]


@pytest.mark.parametrize("name", EXAMPLES)
def test_an_example_fits_on_one_page(name: str) -> None:
    assert len((ROOT / "examples" / f"{name}.py").read_text().splitlines()) <= 60


@pytest.mark.parametrize(
    "shown",
    [redbroker.Consumer, redbroker.Admin, redbroker.RedBroker, TypedTopic, Queue, AppTest],
    ids=lambda kind: kind.__name__,
)
async def test_the_example_of_a_class_uses_all_its_methods_and_runs(valkey: Server, shown: type) -> None:
    names: dict[str, Any] = {name: getattr(redbroker, name) for name in redbroker.MODULE_BY_NAME}
    names |= {"CollectorRegistry": CollectorRegistry, "__name__": "docstring"}
    example = "\n".join(re.findall(r"^ {4}(.*)$|^$", inspect.getdoc(shown) or "", re.M))
    methods = [name for name, _ in inspect.getmembers(shown, inspect.isfunction) if not name.startswith("_")]
    left_out = {"run", "close", *INTERNAL.get(shown.__name__, "").split()}
    assert not [name for name in methods if f"{name}(" not in example and name not in left_out]
    async with redbroker.Producer(valkey.url, num_partitions=2) as producer:
        await producer.send("orders", b'{"id": 7}', partition=0)
    await run(example.replace("redis://localhost:6379", valkey.url), f"{shown.__name__}'s docstring", names)


@pytest.mark.parametrize("shown", [redbroker.Consumer, redbroker.Admin], ids=lambda kind: kind.__name__)
def test_the_reference_keeps_the_indentation_of_an_example(shown: type) -> None:
    lines = re.findall(r"^ {4}(.*)$|^$", inspect.getdoc(shown) or "", re.M)
    example = "\n".join(lines).strip()
    assert "\n\n    " in example
    assert example in (ROOT / "docs" / "reference" / "sdk-clients.md").read_text()
