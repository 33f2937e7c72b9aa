"""An editor may reword each sentence of `check`, and no verdict changes."""

import ast
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]

EDITED_FILES = ("app/checking/*.py", "app/shapes/*.py", "app/declarations/listing.py", "admin/reports/declarations.py")
TWO_WORDS = re.compile("[a-z]{2} [a-z]{2}")


def reword(source: str, *, alike: bool) -> str:
    """Replace each sentence, but not `NEVER_DECLARED_CODE`: all with the same words, or each with its own."""
    tree = ast.parse(source)
    for node in ast.walk(tree):
        is_sentence = isinstance(node, ast.Constant) and TWO_WORDS.search(str(node.value))
        if isinstance(node, ast.Constant) and is_sentence and "0.11.0" not in str(node.value):
            node.value = "some words" if alike else f"words {len(source)}-{node.lineno}-{node.col_offset}"
    return ast.unparse(tree)


def list_verdicts(package_parent: Path) -> list[str]:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(package_parent), str(ROOT)])}
    words = [sys.executable, "-B", "-m", "tests.app.checking.deploys"]
    return subprocess.check_output(words, cwd=package_parent, env=environment, text=True).splitlines()


@pytest.fixture(scope="module")
def verdicts() -> list[str]:
    return list_verdicts(ROOT)


@pytest.mark.parametrize("alike", [False, True])
def test_reworded_sentences_give_the_same_verdicts(verdicts: list[str], tmp_path: Path, alike: bool) -> None:
    package = shutil.copytree(ROOT / "redbroker", tmp_path / "redbroker")
    for pattern in EDITED_FILES:
        for path in package.glob(pattern):
            path.write_text(reword(path.read_text(), alike=alike))
    assert "can be missing" not in (package / "app/shapes/rules.py").read_text()
    assert list_verdicts(tmp_path) == verdicts
    for word in ("safe", "unknown", "breaks", "missing", "may_be_missing", "may_take_default", "rejected"):
        assert any(repr(word) in line for line in verdicts), word
