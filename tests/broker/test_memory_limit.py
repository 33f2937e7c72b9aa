"""The default memory for the newest records."""

from typing import Any

from redbroker.broker import memory_limit
from redbroker.settings.config import Settings


def test_the_default_is_a_share_of_the_memory(monkeypatch: Any, tmp_path: Any) -> None:
    files = [tmp_path / "memory.max", tmp_path / "missing", tmp_path / "other"]
    files[0].write_text("max\n")
    files[2].write_text("536870912\n")
    monkeypatch.setattr(memory_limit, "CGROUP_FILES", files)
    assert memory_limit.compute_recent_bytes_max(Settings()) == 32 << 20
    assert memory_limit.compute_recent_bytes_max(Settings(workers=4)) == 8 << 20
    assert memory_limit.compute_recent_bytes_max(Settings(recent_bytes_max=0)) == 0
    monkeypatch.setattr(memory_limit.os, "sysconf", lambda name: 1 << 20)
    files[2].write_text(str(1 << 60))
    assert memory_limit.compute_recent_bytes_max(Settings()) == 1 << 30
