"""The benchmarks do not measure an installation that lacks RedBroker's C code, and they prepare memory."""

import os
import sys

import pytest

from bench.__main__ import main
from bench.machine import warm_memory
from bench.servers import resident_megabytes


@pytest.mark.parametrize("module", ["_record_set", "_repeated", "_weights"])
def test_a_run_without_a_c_module_is_rejected(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, f"redbroker.wire.{module}", None)  # its import now fails
    with pytest.raises(SystemExit, match=f"not compiled .*{module}.*; fix: install a C compiler"):
        main(["--only", "no-such-workload"])


@pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux")
def test_warm_memory_is_free_for_the_measured_processes() -> None:
    before_mb = resident_megabytes(os.getpid())
    with warm_memory(100_000_000):
        assert resident_megabytes(os.getpid()) < before_mb + 20
