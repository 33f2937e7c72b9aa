"""The examples of docs/guides/queues.md run."""

from __future__ import annotations

import asyncio
import importlib
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.servers import Server

PAGE = Path(__file__).parents[2] / "docs" / "guides" / "queues.md"
FIRST, QUEUES, WORKERS, WEB, LIMITS, LIMITS_TEST, TEST = re.findall(
    r"^```python\n(.*?)^```", PAGE.read_text(), re.M | re.S
)


async def test_the_first_queue(valkey: Server, capsys: pytest.CaptureFixture[str]) -> None:
    names: dict[str, Any] = {"__name__": "queues_page"}
    sys.modules["queues_page"] = sys.modules[__name__]  # dataclasses look there
    source = FIRST.replace("app = RedBroker()", f"app = RedBroker({valkey.url!r})")
    exec(compile(source, PAGE.name, "exec", dont_inherit=True), names)
    await names["main"]()
    assert capsys.readouterr().out.splitlines() == ["to ann, attempt 1: welcome", "to ben, attempt 1: your report"]


async def test_the_test_of_a_delayed_job() -> None:
    names: dict[str, Any] = {"__name__": "queues_page"}
    sys.modules["queues_page"] = sys.modules[__name__]
    exec(compile(FIRST + "\n\n" + TEST, PAGE.name, "exec", dont_inherit=True), names)
    await names["test_a_report_is_delivered_at_its_time"]()


async def test_the_test_of_a_limit() -> None:
    names: dict[str, Any] = {"__name__": "queues_page"}
    sys.modules["queues_page"] = sys.modules[__name__]
    exec(compile(LIMITS + "\n\n" + LIMITS_TEST, PAGE.name, "exec", dont_inherit=True), names)
    await names["test_two_reports_start_in_a_minute"]()


async def test_a_web_service_sends_jobs_to_another_process(
    valkey: Server, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "queues.py").write_text(QUEUES.replace("redis://localhost:6379", valkey.url))
    (tmp_path / "service.py").write_text(WORKERS)
    (tmp_path / "web.py").write_text(WEB)
    command = [sys.executable, "-u", "service.py"]
    env = os.environ | {"PYTHONPATH": os.pathsep.join(filter(None, sys.path))}
    workers = await asyncio.create_subprocess_exec(*command, cwd=tmp_path, env=env, stdout=subprocess.PIPE)
    try:
        monkeypatch.syspath_prepend(tmp_path)
        web = importlib.import_module("web").web
        async with (
            web.router.lifespan_context(web),
            httpx.AsyncClient(transport=httpx.ASGITransport(web), base_url="http://shop") as shop,
        ):
            assert (await shop.post("/orders/7")).status_code == 202
            assert workers.stdout
            assert await asyncio.wait_for(workers.stdout.readline(), 30) == b"invoice for order 7\n"
    finally:
        workers.terminate()
        await workers.wait()
        for name in ("queues", "web"):
            sys.modules.pop(name, None)
