"""`redbroker worker` and `redbroker dev`: their flags become settings, and their start imports little."""

import subprocess
import sys
from pathlib import Path

import pytest

from redbroker.cli import serve
from redbroker.settings.config import Settings
from tests.support.command import command

NEVER_AT_START = {"cryptography", "jinja2", "jwt", "obstore", "prometheus_client", "redis", "starlette", "uvicorn"}


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("dev --data-dir data", {"storage_url": "embedded:data", "dev": True}),
        ("worker --storage redis://a --rack b", {"storage_url": "redis://a", "rack": "b"}),
    ],
)
def test_flags_become_settings(monkeypatch: pytest.MonkeyPatch, line: str, expected: dict[str, object]) -> None:
    found: dict[str, object] = {}

    async def record(settings: Settings, **options: bool) -> None:
        found.update(settings.model_dump(), **options)

    monkeypatch.setattr(serve, "serve", record)
    assert command(*f"{line} --port 1 --host ::1 --advertise a:2 --http-port 3".split()).code == 0
    expected = {"port": 1, "host": "::1", "advertise": "a:2", "http_port": 3, "dev": None, **expected}
    assert {name: found.get(name) for name in expected} == expected


@pytest.mark.slow
def test_a_starting_worker_imports_only_what_it_needs(tmp_path: Path) -> None:
    words = [sys.executable, "-X", "importtime", "-m", "redbroker", "dev", "--port", "0", "--data-dir", tmp_path]
    with (tmp_path / "imports").open("w") as listed:
        dev = subprocess.Popen(words, text=True, stdout=subprocess.PIPE, stderr=listed)
    assert dev.stdout
    assert dev.stdout.readline().startswith("ready")
    dev.terminate()
    dev.communicate(timeout=20)
    imported = {line.rpartition("|")[2].strip() for line in (tmp_path / "imports").read_text().splitlines()}
    assert "redbroker.broker.server" in imported
    assert not imported & NEVER_AT_START
