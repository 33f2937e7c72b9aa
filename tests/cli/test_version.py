"""`redbroker version`."""

from __future__ import annotations

from importlib.metadata import version

import pytest

from redbroker.wire import record_set
from tests.support.command import as_json, command


def test_the_version_is_the_packages() -> None:
    assert as_json("version")["redbroker"] == version("redbroker")
    assert command("version").out.startswith(f"redbroker {version('redbroker')} ")


@pytest.mark.parametrize(
    ("decoder", "short", "sentence"),
    [
        (None, "plain", "The SDK decodes records in Python. For the faster compiled decoder, install "),
        (record_set, "compiled", "The SDK decodes records in compiled code."),
    ],
)
def test_the_version_shows_how_records_are_decoded(
    decoder: object, short: str, sentence: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record_set, "compiled", decoder)
    assert as_json("version")["decoder"] == short
    assert sentence in command("version").out
