"""`redbroker version`."""

from importlib.metadata import version
from pathlib import Path

import pytest

from redbroker.app.commands import version as version_command
from redbroker.wire import record_set
from tests.support.command import as_json, command


def test_the_version_is_the_packages() -> None:
    assert as_json("version")["redbroker"] == version("redbroker")
    assert command("version").out.startswith(f"redbroker {version('redbroker')} ")


@pytest.mark.parametrize(
    ("decoder", "short", "sentence"),
    [
        (None, "plain", "The SDK decodes records in Python. "),
        (record_set, "compiled", "The SDK decodes records in compiled code."),
    ],
)
def test_the_version_shows_how_records_are_decoded(
    decoder: object, short: str, sentence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record_set, "compiled", decoder)
    assert as_json("version")["decoder"] == short
    assert sentence in command("version").out


def test_the_reason_is_that_of_the_build_and_no_guess(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    reason_file = tmp_path / "reason"
    monkeypatch.setattr(record_set, "compiled", None)
    monkeypatch.setattr(version_command, "BUILD_ERROR_FILE", reason_file)
    assert "No compiled decoder fits this Python and this code; fix: run `pip install .`" in command("version").out
    reason_file.write_text("Python's headers were not installed")
    assert "because Python's headers were not installed. After you" in command("version").out
