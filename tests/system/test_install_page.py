"""The versions and commands in docs/guides/install.md agree with the two packages."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from typing import Any

from redbroker.wire.record_set import is_compiled
from tests.support.programs import ROOT

PAGE = (ROOT / "docs" / "guides" / "install.md").read_text()
FULL = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
THIN = tomllib.loads((ROOT / "sdk" / "pyproject.toml").read_text())["project"]
CONTRIBUTORS_EXTRAS = {"demo", "bench", "docs", "test", "check"}
"""The extras of the full package that users do not install."""

FULL_EXTRAS = FULL["optional-dependencies"].keys() - CONTRIBUTORS_EXTRAS
THIN_EXTRAS = set(THIN["optional-dependencies"])


def read_table(heading: str) -> list[list[str]]:
    """Return the cells of the table below `heading`, without its header."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[1:]]


def parse_requirement(requirement: str) -> tuple[str, str]:
    """Return the name and the lowest version. Fail if there is an upper limit: the page says that there is none."""
    match = re.fullmatch(r"([\w-]+)(?:\[.*\])?>=([\d.]+)(?:,!=[\d.*]+)?(?:;.*)?", requirement)
    assert match, requirement
    return match[1], match[2]


def format_lowest_versions(project: dict[str, Any], extras: set[str]) -> dict[str, str]:
    """Return the cell of each library that a package installs, such as "2.4, 2.15 (`oauth`)"."""
    versions: dict[str, list[str]] = {}
    for requirement in project["dependencies"]:
        name, version = parse_requirement(requirement)
        versions[name] = [version]
    for extra in sorted(extras):
        for requirement in project["optional-dependencies"][extra]:
            name, version = parse_requirement(requirement)
            versions.setdefault(name, []).append(f"{version} (`{extra}`)")
    return {name: ", ".join(parts) for name, parts in versions.items()}


def list_dependency_rows() -> list[list[str]]:
    thin = format_lowest_versions(THIN, THIN_EXTRAS)
    full = format_lowest_versions(FULL, FULL_EXTRAS)
    return [[f"`{name}`", thin.get(name, ""), full.get(name, "")] for name in sorted(thin | full)]


def test_the_table_of_dependencies_equals_the_packages() -> None:
    assert read_table("Libraries that RedBroker installs") == list_dependency_rows()


def test_the_libraries_of_applications_have_the_versions_that_the_tests_accept() -> None:
    rows = read_table("Django, SQLAlchemy, msgspec and other libraries of your application")
    shown = {library.strip("`"): version for library, version, _ in rows}
    test_requirements = FULL["optional-dependencies"]["test"]
    shown_requirements = [each for each in test_requirements if each.startswith(tuple(shown))]
    accepted = dict(map(parse_requirement, shown_requirements))
    assert {"django", "sqlalchemy", "msgspec"} <= shown.keys()
    assert shown == {name: f"{accepted[name]} or later" for name in shown}


def test_the_table_of_extras_has_all_extras_for_users() -> None:
    rows = read_table("Extras")
    assert {thin.strip("`") for _, thin, _ in rows if "`" in thin} == THIN_EXTRAS
    assert {full.strip("`") for _, _, full in rows if "`" in full} == FULL_EXTRAS


def test_the_versions_in_sentences_are_those_that_are_declared_and_tested() -> None:
    text = " ".join(PAGE.split())
    assert f"needs Python {FULL['requires-python'].removeprefix('>=')} or later" in text
    assert f"needs pydantic {format_lowest_versions(THIN, set())['pydantic']} or later" in text
    servers = dict(re.findall(r"(redis|valkey)-server=([\d.]+)", (ROOT / ".ci" / "servers").read_text()))
    assert f"checked with Redis {servers['redis']}, Valkey {servers['valkey']}," in text


def test_the_version_command_ends_as_shown() -> None:
    shown = PAGE.partition("$ redbroker version\n")[2].partition("\n")[0]
    output = subprocess.check_output([sys.executable, "-m", "redbroker", "version"], text=True)
    assert (output.splitlines()[-1] == shown) == is_compiled()
