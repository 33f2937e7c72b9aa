"""kafkajs, installed with npm on first use."""

import tempfile
from pathlib import Path

from tests.support.npm import installed

KAFKAJS = "2.2.4"


def node_modules() -> Path | str:
    """Return a folder with kafkajs, or the reason why there is none."""
    return installed("kafkajs", KAFKAJS, Path(tempfile.gettempdir()) / f"redbroker-kafkajs-{KAFKAJS}")
