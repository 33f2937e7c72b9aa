"""Builds the page from Grafana's packages on npm, and takes pictures of it with Chromium."""

import contextlib
import filecmp
import json
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

from playwright.sync_api import Page, sync_playwright

from tests.system.pictures.loader import DashboardError, Json

SOURCES = Path(__file__).with_name("page")
SCREEN = {"width": 1920, "height": 1080}
SETTLE_MS = 700
"""A chart first measures its legend, and is drawn after that."""
BUNDLE = [
    "node_modules/.bin/esbuild",
    "page.jsx",
    "--bundle",
    "--outfile=page.js",
    "--log-level=error",
    "--loader:.ttf=dataurl",
    "--loader:.woff=dataurl",
    "--loader:.woff2=dataurl",
    '--define:process.env.NODE_ENV="production"',
    "--define:global=window",
]


def find_chromium() -> str | None:
    return shutil.which("chromium") or shutil.which("chromium-headless-shell")


def build_page(folder: Path) -> None:
    """Build the page in this folder, unless it is up to date."""
    names = [source.name for source in SOURCES.iterdir()]
    unchanged, _, _ = filecmp.cmpfiles(SOURCES, folder, names, shallow=False)
    bundle = folder / "page.js"
    if len(unchanged) == len(names) and bundle.exists():
        return
    bundle.unlink(missing_ok=True)
    shutil.copytree(SOURCES, folder, dirs_exist_ok=True)
    if "package.json" not in unchanged or not (folder / BUNDLE[0]).exists():
        install = ["npm", "install", "--no-audit", "--no-fund", "--ignore-scripts", "--loglevel=error"]
        subprocess.run(install, cwd=folder, check=True, timeout=900)
    subprocess.run(BUNDLE, cwd=folder, check=True, timeout=300)


@contextlib.contextmanager
def open_page(folder: Path) -> Iterator[Page]:
    """Open the built page. It has no network: `take_picture` hands it all data."""
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=find_chromium(), args=["--no-sandbox"])
        page = browser.new_page(viewport=SCREEN, offline=True, locale="en-US")
        page.goto((folder / "index.html").resolve().as_uri(), timeout=120_000)
        yield page


def take_picture(page: Page, dashboard: Json, path: Path, *, whole: bool) -> None:
    """Save the first screen of a loaded dashboard, or the whole. Then raise if a panel could not be drawn."""
    page.set_viewport_size(SCREEN)
    page.evaluate("json => window.draw(json)", json.dumps(dashboard))
    if whole:
        page.set_viewport_size(SCREEN | {"height": page.evaluate("document.getElementById('dashboard').offsetHeight")})
    page.wait_for_timeout(SETTLE_MS)
    page.screenshot(path=path, timeout=120_000)
    if errors := page.locator(".panel-error").all_inner_texts():
        raise DashboardError("; ".join(errors))
