"""Take the pictures of docs/guides/console.md: `make docs` does it if Chromium is installed.

The pictures show examples/shop.py after a minute, in a console of its own. The trace and the map show
examples/services.
"""

import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

IMAGES = Path(__file__).parent / "images"
SHOP_S = 75
RELOADS_MAX = 120
PAGES = {
    "overview": "/",
    "messages": "/topics/orders?by=field&field=customer&q=Chiara&column=number&column=country&column=articles",
    "group": "/group?name=shipping",
    "dead-letters": "/dead-letters/orders.dlq",
    "audit": "/audit",
}
CHANGES = ("acl add billing --consumer --topic orders --group billing", "quota set --user billing --fetch 20MB/s")
"""Commands, for the audit log."""
TEAM = (
    "user create operator --password-file -",
    "user create team-a --password-file -",
    "acl add team-a -o all --topic team-a.* --group team-a.*",
    "acl add * -o read --topic public",
    "quota set --user team-a --produce 10MB/s",
    "quota set --user * --fetch 20MB/s",
)


def picture_of_a_user(browser: Any, environment: dict[str, str]) -> None:
    """Run a worker that requires a login, and save the page of a user as its operator sees it."""
    redbroker = [sys.executable, "-m", "redbroker"]
    password = secrets.token_hex()
    for line in TEAM:
        subprocess.run([*redbroker, *shlex.split(line)], env=environment, input=password.encode(), check=True)
    settings = {"REDBROKER_HTTP_PORT": "0", "REDBROKER_CONSOLE": "write", "REDBROKER_SUPER_USERS": "operator"}
    command = [*redbroker, "worker", "--listener", "public=sasl_plaintext://127.0.0.1:0"]
    with subprocess.Popen(command, env=environment | settings, stdout=subprocess.PIPE, text=True) as worker:
        try:
            assert worker.stdout is not None
            address = re.findall(r"http (127[\d.:]+)", worker.stdout.readline())[0]
            tab = browser.new_page(
                viewport={"width": 1180, "height": 680},
                device_scale_factor=1.25,
                http_credentials={"username": "operator", "password": password},
            )
            tab.goto(f"http://{address}/access/user?name=team-a")
            tab.wait_for_selector("#quotas")
            tab.screenshot(path=IMAGES / "console-user.png")
        finally:
            worker.terminate()


def pictures_of_services(browser: Any) -> None:
    """Run examples/services. Save the trace of the order that is paid but not shipped, and the map."""
    command = [sys.executable, "-m", "examples.services"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True) as services:
        try:
            assert services.stdout is not None
            url = next(line.split()[1] for line in services.stdout if line.startswith("console"))
            tab = browser.new_page(viewport={"width": 1180, "height": 590}, device_scale_factor=1.25)
            reload_until(tab, f"{url}trace?value=order-1042", ".trace-headline .badge", ["3 done", "1 dead"])
            tab.screenshot(path=IMAGES / "console-trace.png")
            picture_of_the_map(browser, url)
        finally:
            services.terminate()


def picture_of_the_map(browser: Any, url: str) -> None:
    """Save the map of examples/services and its problem, as soon as each of the seven arrows has a rate."""
    tab = browser.new_page(viewport={"width": 1180, "height": 760}, device_scale_factor=1.5)
    reload_until(tab, f"{url}services", "#map .arrow", [r"[1-9]\d*/s"] * 7)
    problems = tab.locator("#problems").bounding_box()
    clip = {"x": 0, "y": 0, "width": 1180, "height": problems["y"] + problems["height"] + 20}
    tab.screenshot(path=IMAGES / "console-services.png", clip=clip)


def reload_until(tab: Any, url: str, selector: str, patterns: list[str]) -> None:
    """Load a page again and again, until the elements of a selector contain these patterns, one each."""
    texts = []
    for _ in range(RELOADS_MAX):
        tab.goto(url)
        texts = tab.locator(selector).all_inner_texts()
        if len(texts) == len(patterns) and all(map(re.search, patterns, texts)):
            return
        time.sleep(1)
    raise TimeoutError(f"{url} shows {texts} instead of {patterns}.")


def main() -> None:
    """Run a broker and the shop, and save a picture of each page."""
    program = shutil.which("chromium") or shutil.which("chromium-headless-shell")
    if program is None:
        print("no new pictures: Chromium is not installed")
        return
    from playwright.sync_api import sync_playwright

    with tempfile.TemporaryDirectory() as folder:
        storage = f"embedded:{folder}"
        dev = subprocess.Popen(
            [sys.executable, "-m", "redbroker", "dev", "--port", "0", "--data-dir", folder],
            stdout=subprocess.PIPE,
            text=True,
        )
        assert dev.stdout is not None
        url = re.findall(r"console (\S+)", dev.stdout.readline())[0]
        environment = os.environ | {"REDBROKER_STORAGE_URL": storage, "LOGNAME": "shop"}
        shop = subprocess.Popen([sys.executable, "-m", "examples.shop"], env=environment, stderr=subprocess.DEVNULL)
        try:
            with sync_playwright() as playwright:
                browser = playwright.chromium.launch(executable_path=program, args=["--no-sandbox"])
                tab = browser.new_page(viewport={"width": 1180, "height": 760}, device_scale_factor=1.25)
                tab.goto(url)  # starts the console, which then records rates and lag
                time.sleep(SHOP_S)
                for words in CHANGES:
                    command = [sys.executable, "-m", "redbroker", *words.split()]
                    subprocess.run(command, env=environment | {"LOGNAME": "ann"}, check=True, capture_output=True)
                retention = {"config": "retention.ms", "value": "86400000"}
                tab.request.post(f"{url}/topics/invoices/configs", form=retention, headers={"Origin": url})
                for name, path in PAGES.items():
                    tab.goto(url + path)
                    if name == "messages":
                        tab.locator(".opener").nth(2).click()
                        tab.locator(".opened .contents").wait_for()
                        tab.locator(".tabs").evaluate("tabs => tabs.scrollIntoView()")
                    tab.wait_for_timeout(3_000)
                    tab.screenshot(path=IMAGES / f"console-{name}.png")
                picture_of_a_user(browser, environment)
                pictures_of_services(browser)
                browser.close()
        finally:
            for process in (shop, dev):
                process.terminate()
                process.wait()


if __name__ == "__main__":
    IMAGES.mkdir(exist_ok=True)
    main()
