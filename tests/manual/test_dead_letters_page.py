"""An inbox treats a record that runs again as the guide to dead letters says."""

import re
from pathlib import Path
from typing import Any

import pytest

from tests.admin.dead_letters.test_reruns import running
from tests.manual.test_outbox_pages import read_column, read_examples, run_examples
from tests.support.command import command
from tests.support.programs import ROOT
from tests.support.servers import Server, wait_until

pytestmark = pytest.mark.slow

PAGE = ROOT / "docs" / "guides" / "dead-letters.md"


def run_command(line: str) -> None:
    result = command(*line.split())
    assert result.code == 0, result.err


def run_service(source: str, *, invoice_count: int, skipped_count: int) -> list[str]:
    """Run the service until it has reached both counts, stop it, and return the customers of all invoices."""
    names: dict[str, Any] = {"__name__": __name__}
    run_examples(names, source)

    def read_customers() -> list[str]:
        return read_column(names["engine"], "SELECT customer FROM invoices")

    def count_skipped() -> int:
        return sum(subscription["inbox_skipped"] for subscription in names["app"].health()["subscriptions"])

    try:
        with running(names["app"]) as portal:
            wait_until(lambda: len(read_customers()) >= invoice_count, 60)
            wait_until(lambda: portal.call(count_skipped) == skipped_count, 60)
        return read_customers()
    finally:
        names["engine"].dispose()


def test_an_inbox_skips_a_rerun_unless_a_replay_lets_it_through_once(
    tmp_path: Path, valkey: Server, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("REDBROKER_STORAGE_URL", valkey.url)
    section = PAGE.read_text().partition("## Run any record again")[2]
    [shown_rerun] = re.findall(r"^redbroker (group rerun .*)", section, re.M)
    rerun = shown_rerun.replace(":42", ":0") + " --yes"
    [inbox_with_replay] = re.findall(r"`(app\.inbox\(engine, replay=.*?\))`", section)
    service = read_examples("guides/inbox.md")[0]
    Path("orders.jsonl").write_text('{"customer": "ann"}\n{"customer": "ben"}\n')
    run_command("topic create orders --partitions 1")
    run_command("produce orders --file orders.jsonl")
    assert run_service(service, invoice_count=2, skipped_count=0) == ["ann", "ben"]

    run_command(rerun)
    assert run_service(service, invoice_count=2, skipped_count=1) == ["ann", "ben"]

    replaying_service = service.replace("app.inbox(engine)", inbox_with_replay)
    run_command(rerun)
    assert run_service(replaying_service, invoice_count=3, skipped_count=0) == ["ann", "ben", "ann"]

    run_command(rerun)
    assert run_service(replaying_service, invoice_count=3, skipped_count=1) == ["ann", "ben", "ann"]
