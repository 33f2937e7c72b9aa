"""The versions and commands in docs/guides/install.md agree with the two packages."""

import re
import subprocess
import sys
import tomllib
from typing import Any

import pytest

from redbroker.app import commands
from redbroker.wire.record_set import is_compiled
from tests.support.programs import ROOT
from tests.system.earlier.releases import LAST_RELEASE

pytestmark = pytest.mark.slow


PAGE = (ROOT / "docs" / "guides" / "install.md").read_text()
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
FULL = PYPROJECT["project"]
THIN = tomllib.loads((ROOT / "sdk" / "pyproject.toml").read_text())["project"]
FULL_EXTRAS = set(FULL["optional-dependencies"])
THIN_EXTRAS = set(THIN["optional-dependencies"])


def read_table(heading: str) -> list[list[str]]:
    """Return the cells of the table below `heading`, without its header."""
    section = PAGE.partition(f"# {heading}\n")[2].partition("\n#")[0]
    lines = [line for line in section.splitlines() if line.startswith("| ")]
    return [[cell.strip() for cell in line.split("|")[1:-1]] for line in lines[1:]]


def parse_requirement(requirement: str) -> tuple[str, str]:
    """Return the name and the lowest version. Fail if there is an upper limit: the page says that there is none."""
    match = re.fullmatch(r"([\w-]+)(?:\[.*\])?>=([\w.]+)(?:;.*)?", requirement)
    assert match, requirement
    return match[1], match[2]


@pytest.mark.parametrize(("project", "extras"), [(THIN, THIN_EXTRAS), (FULL, FULL_EXTRAS)], ids=["sdk", "full"])
def test_each_dependency_begins_at_its_tested_version_and_has_no_upper_limit(
    project: dict[str, Any], extras: set[str]
) -> None:
    requirements = list(project["dependencies"])
    for extra in extras:
        requirements += project["optional-dependencies"][extra]
    packages = tomllib.loads((ROOT / "uv.lock").read_text())["package"]
    locked = {(package["name"], package["version"]) for package in packages}
    untested = set(map(parse_requirement, requirements)) - locked
    assert not untested, "fix: require the versions of uv.lock, in both pyproject.toml files"


def test_the_libraries_of_applications_have_the_versions_that_the_tests_accept() -> None:
    rows = read_table("Django, SQLAlchemy, msgspec and other libraries of your application")
    shown = {library.strip("`"): version for library, version, _ in rows}
    test_requirements = PYPROJECT["dependency-groups"]["test"]
    shown_requirements = [each for each in test_requirements if each.startswith(tuple(shown))]
    accepted = dict(map(parse_requirement, shown_requirements))
    assert {"django", "sqlalchemy", "msgspec"} <= shown.keys()
    assert shown == {name: f"{accepted[name]} or later" for name in shown}


def test_the_table_of_extras_has_all_extras_for_users() -> None:
    rows = read_table("Extras")
    assert {thin.strip("`") for _, thin, _ in rows if "`" in thin} == THIN_EXTRAS
    assert {full.strip("`") for _, _, full in rows if "`" in full} == FULL_EXTRAS


def test_the_table_of_packages_has_the_commands_of_the_small_one() -> None:
    [(package, _, contents), _] = read_table("Installing")
    assert package == f"`{THIN['name']}`"
    assert set(re.findall(r"`(\w+)`", contents)) == {*commands.NAMES, "version"}


def test_the_versions_in_sentences_are_those_that_are_declared_and_tested() -> None:
    text = " ".join(PAGE.split())
    assert f"needs Python {FULL['requires-python'].removeprefix('>=')} or later" in text
    servers = dict(re.findall(r"(redis|valkey)-server=([\d.]+)", (ROOT / ".ci" / "servers").read_text()))
    assert f"checked with Redis {servers['redis']}, Valkey {servers['valkey']}," in text


def test_the_last_release_of_the_changelog_is_the_tested_one() -> None:
    commits = re.findall(r"^Commit `(\w+)`", (ROOT / "CHANGELOG.md").read_text(), re.MULTILINE)
    assert commits[0] == LAST_RELEASE


def test_the_version_command_ends_as_shown() -> None:
    shown = PAGE.partition("$ redbroker version\n")[2].partition("\n")[0]
    output = subprocess.check_output([sys.executable, "-m", "redbroker", "version"], text=True)
    assert (output.splitlines()[-1] == shown) == is_compiled()
