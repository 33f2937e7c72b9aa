"""The first example of the guide to tiered storage works as it is written."""

import re
import shlex
import subprocess
from pathlib import Path

import pytest

from tests.support.command import REDBROKER, command
from tests.support.servers import wait_until

PAGE = Path(__file__).parents[2] / "docs" / "guides" / "tiering.md"


def has_only_records_in_the_bucket() -> bool:
    """Return whether `tier status` shows that Redis has no record of the topic, and the bucket has some."""
    return re.search(r"^clicks +0 B +[1-9]", command("tier", "status").out, re.M) is not None


@pytest.mark.long
def test_records_leave_redis_and_can_still_be_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("REDBROKER_STORAGE_URL", f"embedded:{tmp_path}/data")
    page = PAGE.read_text("utf-8")
    [dev_line] = re.findall(r"^redbroker (dev .*)", page, re.M)
    dev_command = [*REDBROKER, *dev_line.split(), "--data-dir", "data", "--port", "0", "--http-port", "0"]
    script = "\n".join(re.findall(r"^\$ (.*)", page, re.M))
    script = script.replace("redbroker ", f"{shlex.join(REDBROKER)} ")
    with subprocess.Popen(dev_command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as dev:
        try:
            assert dev.stdout is not None
            assert dev.stdout.readline().startswith("ready")
            subprocess.run(["sh", "-ec", script], cwd=tmp_path, check=True)
            wait_until(has_only_records_in_the_bucket, 300)
            assert sorted(map(int, command("consume", "clicks").lines)) == list(range(1, 100_001))
        finally:
            dev.terminate()
