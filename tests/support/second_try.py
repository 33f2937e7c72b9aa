"""A plugin of pytest: a test with the marker `real_time` gets a second try if it fails, and the run names it.

Such a test must be `long`, so that the default run passes without a second try.
"""

from __future__ import annotations

import pytest


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", "real_time(why): a busy machine can make it fail, so it gets a second try")


def pytest_itemcollected(item: pytest.Item) -> None:
    if marker := item.get_closest_marker("real_time"):
        if not marker.args:
            raise pytest.UsageError(f"{item.nodeid}: real_time has no reason; fix: say why it needs the real clock")
        if not item.get_closest_marker("long"):
            raise pytest.UsageError(f"{item.nodeid}: the default run has no second try; fix: also mark it long")
        if item.config.pluginmanager.hasplugin("rerunfailures"):
            item.add_marker(pytest.mark.flaky(reruns=1))


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.stats.get("rerun", []):
        error = getattr(getattr(report.longrepr, "reprcrash", None), "message", "").partition("\n")[0]
        terminalreporter.write_line(f"SECOND TRY {report.nodeid} - {error}", yellow=True)
