"""librdkafka's own tests of share groups. `make test-kafka-clients` runs them.

LIBRDKAFKA_TESTS is the folder `tests` of librdkafka 2.16 or later, with the built `test-runner`. These are left out:

* Tests with librdkafka's own mock of a cluster, and 0190, which needs a collector of metrics.
* 0179, two of its parts: they expect that a response never has records of two partitions.
"""

import os
import subprocess
from pathlib import Path

import pytest

from tests.kafka_clients.conftest import Cluster
from tests.support.tools import missing

pytestmark = [pytest.mark.matrix, pytest.mark.long, pytest.mark.timeout(1800)]

FOLDER = os.environ.get("LIBRDKAFKA_TESTS", "")
TESTS = {
    **dict.fromkeys(("0170", "0171", "0172", "0174", "0175", "0176", "0177", "0178", "0180", "0181"), ("",)),
    "0173": (
        "second_consumer",
        "topic_partition",
        "produce",
        "pending_acks",
        "per_record",
        "multiple_commit",
        "async_callback",
        "partial_batch",
        "implicit_callback",
        "safe_api",
        "side_effects",
        "change_callback",
        "reentrancy",
        "lock_",
    ),
    "0179": ("subscribe_unsubscribe", "mixed_acks"),
    "0184": ("",),
    "0185": ("",),
}
"""The parts of each test. An empty name stands for all of them."""


@pytest.mark.parametrize(("test", "part"), [(test, part) for test, parts in TESTS.items() for part in parts])
def test_share_groups(cluster: Cluster, tmp_path: Path, test: str, part: str) -> None:
    if not Path(FOLDER, "test-runner").is_file():
        missing(
            "librdkafka's tests (their folder in LIBRDKAFKA_TESTS)",
            "docs/internals/releases.md#tests-of-other-clients says how",
        )
    config = tmp_path / "test.conf"
    config.write_text(f"bootstrap.servers={cluster.bootstrap}\ntest.timeout.multiplier=3\n")
    settings = {
        "RDKAFKA_TEST_CONF": str(config),
        "TESTS": test,
        "TEST_KAFKA_VERSION": "4.4.0",
        "LD_LIBRARY_PATH": "../src:../src-cpp",
    } | ({"SUBTESTS": part} if part else {})
    done = subprocess.run(
        ["./test-runner", "-p1", "-L"],
        cwd=FOLDER,
        env=os.environ | settings,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        check=False,
    )
    assert done.returncode == 0, done.stdout[-3000:]
    assert ": PASS (" in done.stdout
