"""Programs that some tests need, and that `make test` does not install. Also a plugin of pytest.

A test has the marker `needs("kcat")`, or calls `need("kcat")`. Without the program it is skipped, and the last line of
the run says what to install. With REQUIRE_TOOLS=1, it fails.
"""

import collections
import functools
import os
import re
import shutil
import subprocess
from collections.abc import Iterator
from typing import NoReturn

import pytest

SKIPPED = "Skipped: install "
REQUIRED = re.compile("allows no skip; fix: install (.*)")
LOWEST_VERSIONS = {"java": "25", "mvn": "3.10", "go": "1.27", "node": "26"}
"""The programs that build and run the test clients."""


def missing(tool: str, why: str = "") -> NoReturn:
    """Skip the test or the module, or fail. `tool` completes the sentence "install …"."""
    reason = f"install {tool}\n{why}".strip()
    if os.environ.get("REQUIRE_TOOLS") == "1":
        pytest.fail(f"a tool is missing, and REQUIRE_TOOLS=1 allows no skip; fix: {reason}", pytrace=False)
    pytest.skip(reason, allow_module_level=True)


def parse_version(text: str) -> list[int]:
    """Return the numbers of the first version in a text, such as `go version go1.27.5`. Without one, return none."""
    version = re.search(r"\d+(\.\d+)*", text)
    return [int(number) for number in version[0].split(".")] if version else []


@functools.cache
def is_recent(program: str) -> bool:
    """Return whether a program of `LOWEST_VERSIONS` is installed, in that version or a later one."""
    if not shutil.which(program):
        return False
    option = "version" if program == "go" else "--version"
    output = subprocess.run([program, option], capture_output=True, text=True).stdout
    return parse_version(output) >= parse_version(LOWEST_VERSIONS[program])


def find_version_problem(*programs: str) -> str | None:
    """Return a sentence on the first of these programs that is missing or too old, or None."""
    for program in programs:
        if not is_recent(program):
            return f"no {program} {LOWEST_VERSIONS[program]} or later on this machine"
    return None


def need(program: str, *other_names: str) -> str:
    """Return the path of a program."""
    if program in LOWEST_VERSIONS and not is_recent(program):
        missing(f"{program} {LOWEST_VERSIONS[program]}")
    return next(filter(None, map(shutil.which, (program, *other_names))), None) or missing(program)


def fetched[T](found: T | str, tool: str) -> T:
    """Return what npm or Maven has fetched. A string is the reason why they have not."""
    return missing(tool, found) if isinstance(found, str) else found


def need_compiled(is_compiled: object) -> None:
    """For tests of the C code."""
    if not is_compiled:
        missing("a compiler for C23, with Python's headers (then `make clean`)")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "needs(*programs): skipped without these programs; fails with REQUIRE_TOOLS=1")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    for marker in item.iter_markers("needs"):
        for program in marker.args:
            need(program)


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_sessionfinish(session: pytest.Session) -> Iterator[None]:
    """Write one line after pytest's own last line."""
    yield
    if reporter := session.config.pluginmanager.get_plugin("terminalreporter"):
        reasons = (report.longrepr[2].partition("\n")[0] for report in reporter.stats.get("skipped", []))
        counts = collections.Counter(each.removeprefix(SKIPPED) for each in reasons if each.startswith(SKIPPED))
        failures = [*reporter.stats.get("failed", []), *reporter.stats.get("error", [])]
        if required := sorted({tool for each in failures for tool in REQUIRED.findall(str(each.longrepr))}):
            reporter.write_line(f"REQUIRE_TOOLS=1, and tools are missing; fix: install {', '.join(required)}")
        if counts:
            tools = ", ".join(f"{tool} for {count}" for tool, count in sorted(counts.items()))
            reporter.write_line(f"{counts.total()} skipped for missing tools; fix: install {tools}")
