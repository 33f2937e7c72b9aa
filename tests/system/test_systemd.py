"""The unit in deploy/ is valid, and its worker has time to drain."""

import subprocess
import sys
from configparser import ConfigParser
from pathlib import Path

from redbroker.cli.application import COMMANDS
from redbroker.settings.config import Settings
from tests.support.tools import need

UNIT = Path(__file__).parents[2] / "deploy" / "redbroker.service"


def test_the_unit_is_valid(tmp_path: Path) -> None:
    parser = ConfigParser(interpolation=None)
    parser.optionxform = str  # type: ignore[assignment]
    parser.read(UNIT)
    service = parser["Service"]
    assert int(service["TimeoutStopSec"]) * 1_000 > 2 * Settings().drain_ms
    assert int(service["LimitNOFILE"]) > Settings().connections_max
    program, command = service["ExecStart"].split()
    assert program.endswith("/redbroker") and command in COMMANDS
    need("systemd-analyze")
    (unit := tmp_path / UNIT.name).write_text(UNIT.read_text().replace(program, sys.executable))
    done = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False, timeout=30)
    assert (done.returncode, done.stderr) == (0, "")
