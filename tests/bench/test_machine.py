"""The benchmarks do not measure an installation that lacks RedBroker's C code."""

from __future__ import annotations

import sys

import pytest

from bench.__main__ import main


@pytest.mark.parametrize("module", ["_record_set", "_repeated", "_weights"])
def test_a_run_without_a_c_module_is_rejected(module: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, f"redbroker.wire.{module}", None)  # its import now fails
    with pytest.raises(SystemExit, match=f"not compiled .*{module}.*; fix: install a C compiler"):
        main(["--only", "no-such-workload"])
