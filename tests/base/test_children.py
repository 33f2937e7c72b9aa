"""The Python processes that RedBroker starts import nothing from the current folder."""

import subprocess
import sys
from pathlib import Path

import pytest

import redbroker
from redbroker.base.children import build_module_command
from redbroker.engine.redis.credentials import Credentials

PACKAGE = Path(redbroker.__file__).parent


@pytest.mark.parametrize("first", ["", str(PACKAGE.parent)])
def test_a_file_of_a_project_replaces_no_module(first: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "this.py").write_text("print('of the project')")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [first, *sys.path])
    assert subprocess.check_output(build_module_command("this"), timeout=60).startswith(b"The Zen of Python")


def test_a_checkout_that_is_not_installed_starts_its_own_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(PACKAGE.parent)
    monkeypatch.syspath_prepend(PACKAGE.parent)
    assert build_module_command("redbroker") == [sys.executable, "-m", "redbroker"]


def test_no_other_module_starts_python() -> None:
    assert [each.name for each in PACKAGE.rglob("*.py") if b'"-m"' in each.read_bytes()] == ["children.py"]


def test_only_a_provider_that_is_not_installed_is_sought_in_the_folder(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "login_of_project.py").write_text("from redis.credentials import CredentialProvider")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [each for each in sys.path if each])
    Credentials("redis.credentials:CredentialProvider")
    assert str(tmp_path) not in sys.path
    Credentials("login_of_project:CredentialProvider")
    assert sys.modules.pop("login_of_project")
