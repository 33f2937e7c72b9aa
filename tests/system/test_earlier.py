"""`make test-last-release` passes only if the code of the release has run, and with today's package."""

import shutil
import subprocess
from pathlib import Path

import pytest

from tests.system.earlier.__main__ import ADDITIONS, create_environment
from tests.system.earlier.evidence import Evidence, check_code, check_package
from tests.system.earlier.releases import LAST_RELEASE, UPGRADE_STEPS, UPGRADE_VARIABLES

pytestmark = pytest.mark.slow


CHANGELOG = Path(__file__).parents[2] / "CHANGELOG.md"
EXAMPLE = "import redbroker\nprint(redbroker.__name__)\n"


@pytest.fixture
def tree(tmp_path: Path) -> Path:
    """A release with one example, and one block in its manual."""
    tree = tmp_path / "release"
    shutil.copytree(ADDITIONS, tree / "additions")
    (tree / "examples").mkdir()
    (tree / "examples" / "hello.py").write_text(EXAMPLE)
    (tree / "README.md").write_text("# Start\n\n```python\nprint('tea')\n```\n")
    return tree


def record(tree: Path, *words: str) -> Evidence:
    """Run Python in the release, without any variable, and return what it has recorded."""
    python = create_environment(tree.with_name("venv"), tree)
    subprocess.run([python, *words], cwd=tree, env={}, check=True, capture_output=True)
    return Evidence.read(tree.with_name("evidence"))


def test_a_block_that_has_not_run_is_named(tree: Path) -> None:
    evidence = record(tree, "examples/hello.py")
    assert check_package(evidence) == []
    [problem] = check_code(evidence, tree)
    assert problem.startswith("README.md:4 has not run")


def test_another_package_is_named(tree: Path) -> None:
    (tree / "redbroker").mkdir()
    (tree / "redbroker" / "__init__.py").write_text("")
    [problem] = check_package(record(tree, "examples/hello.py"))
    assert f"{tree / 'redbroker'}, which is not today's" in problem


def test_a_run_of_nothing_fails(tree: Path) -> None:
    evidence = record(tree, "-c", "pass")
    assert check_package(evidence)[0].startswith("no process has imported redbroker")
    assert check_code(evidence, tree)[-1].startswith("no code has run")


def test_the_changelog_has_each_step_that_the_code_of_the_release_needs() -> None:
    newer_entries, _ = CHANGELOG.read_text().split(f"Commit `{LAST_RELEASE}`")
    steps = [*UPGRADE_STEPS, *(f"`{name}={value}`" for name, value in UPGRADE_VARIABLES.items())]
    assert not [step for step in steps if step not in newer_entries]
