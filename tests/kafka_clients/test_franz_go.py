"""franz-go, the client for Go, with its own tests of transactions and share groups.

`make test-kafka-clients` runs them.
"""

import os
import subprocess
from pathlib import Path

import pytest

from tests.kafka_clients.conftest import Cluster
from tests.support.tools import need

pytestmark = [pytest.mark.matrix, pytest.mark.timeout(900)]

PACKAGE = "github.com/twmb/franz-go"
VERSION = "v1.22.6"


@pytest.mark.parametrize("tests", ["TestTxnEtl", "TestShareGroup"])
def test_consumers_come_and_go_while_they_copy_topics(cluster: Cluster, tmp_path: Path, tests: str) -> None:
    """In transactions, or with records that they accept, release and reject."""
    need("go")

    def go(*words: str) -> str:
        settings = {
            "KGO_SEEDS": cluster.bootstrap,
            "KGO_TEST_RF": "1",
            "KGO_TEST_RECORDS": "20000",
            "KGO_LOG_LEVEL": "none",
        }
        done = subprocess.run(
            ["go", *words], cwd=tmp_path, env=os.environ | settings, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, (done.stdout + done.stderr)[-3000:]
        return done.stdout

    go("mod", "init", "copies")
    go("get", f"{PACKAGE}@{VERSION}")
    output = go("test", "-mod=mod", "-count=1", "-v", f"-run=^{tests}", "-timeout=5m", f"{PACKAGE}/pkg/kgo")
    assert "--- PASS" in output and "--- SKIP" not in output
