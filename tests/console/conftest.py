"""Fixtures for the console: `site` is a running one, `tab` a page in a real browser."""

import asyncio
from collections.abc import Iterator
from typing import Any

import pytest

from redbroker.console import history
from tests.support.console import Site, running_console
from tests.support.servers import Server
from tests.support.tools import need

BROWSERS = ("chromium-headless-shell", "chromium", "chromium-browser", "google-chrome")
"""The first has no windows. The others need a second of processor time for the window of each test."""


@pytest.fixture
def site(valkey: Server) -> Iterator[Site]:
    """A console on an empty Valkey. It allows changes."""
    with running_console(valkey.url) as site:
        yield site


@pytest.fixture
def guarded(valkey: Server) -> Iterator[Site]:
    """A console that checks ACLs. `as_alice` sends requests to it."""
    with running_console(valkey.url, secret="s", acls=True) as site:
        yield site


@pytest.fixture(scope="session")
def shared_chromium() -> Iterator[Any]:
    """The browser of all tests in this process, and the event loop of Playwright. Its start takes seconds."""
    program = need(*BROWSERS)
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        names = "--host-resolver-rules=MAP console 127.0.0.1, MAP *.example 127.0.0.1"
        browser = playwright.chromium.launch(
            executable_path=program, args=["--no-sandbox", "--disable-dev-shm-usage", names]
        )
        loop = asyncio.get_running_loop()
        asyncio._set_running_loop(None)
        yield browser, loop
        asyncio._set_running_loop(loop)
        browser.close()


@pytest.fixture
def chromium(shared_chromium: Any) -> Iterator[Any]:
    """The browser; most tests take `tab`. During these tests, this thread cannot run another event loop."""
    browser, loop = shared_chromium
    asyncio._set_running_loop(loop)
    yield browser
    asyncio._set_running_loop(None)


@pytest.fixture
def frequent_samples(monkeypatch: pytest.MonkeyPatch) -> None:
    """Charts then have a line at once. Request this before `site`."""
    monkeypatch.setattr(history, "INTERVAL_S", 0.1)


def is_fault(message: Any) -> bool:
    """Return True for errors in the browser's console. It also reports each form with a wrong value, which is none."""
    return message.type == "error" and "status of 400" not in message.text


@pytest.fixture
def tab(chromium: Any, site: Site) -> Iterator[Any]:
    """A tab whose relative URLs are those of `site`. The test fails if a page has an error, or loads a foreign file."""
    context = chromium.new_context(base_url=site.url, viewport={"width": 1280, "height": 800})
    page = context.new_page()
    page.set_default_timeout(30_000)
    faults: list[str] = []
    page.on("pageerror", lambda error: faults.append(str(error)))
    page.on("console", lambda message: faults.append(message.text) if is_fault(message) else None)
    page.on("request", lambda request: None if request.url.startswith(site.url) else faults.append(request.url))
    yield page
    context.close()
    assert not faults
