"""The first page of the console: it says what is wrong, also while Redis hangs, and shows a newcomer how to begin."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

from redbroker.config import Settings
from redbroker.console.overview import voters_health
from redbroker.console.problems import Master, problems
from redbroker.engine.redis.checks import Finding, check_server
from redbroker.operations.exposure import ending_certificates
from redbroker.operations.findings import STOPS_ALL
from redbroker.operations.quorum_health import Health
from tests.support.console import Site, running_console
from tests.support.failures import paused
from tests.support.servers import Server, wait_until


def test_the_worst_problem_comes_first() -> None:
    masters = [
        Master("a:1", replies=True, replicas=1, expected=1),
        Master("b:1", replies=True, replicas=0, expected=1),
        Master("c:1", replies=True, memory_level=2, share=0.97),
        Master("d:1", replies=False),
    ]
    risk = Finding("risk", "a:1", "appendonly is off", "a restart loses all records", "CONFIG SET appendonly yes")
    row = {"group": "billing", "state": "Empty", "topic": "orders", "lag": 12, "lag_s": 90.0, "error": None}
    late = [row, row | {"group": "works", "state": "Stable"}, row | {"group": "new", "lag_s": 5.0}]
    found = problems(masters, Health(3, "writes continue, but a:2 is not in sync"), [risk], late)
    assert [(each.level, each.sentence) for each in found] == [
        ("bad", "Redis at c:1 is full"),
        ("bad", "Redis at d:1 does not reply"),
        ("warn", "Redis at b:1 lacks 1 replica"),
        ("warn", "Writes continue, but a:2 is not in sync"),
        ("warn", "Messages can be lost"),
        ("warn", "Group billing has no consumers"),
    ]
    assert found[0].effect == (
        "New messages are rejected, because 97% of its memory is used. Raise maxmemory, or lower retention.ms."
    )
    assert found[-1].effect == (
        "12 messages of orders wait, the oldest for 1 m 30 s. Start its consumers, or delete the group."
    )
    [silent] = problems([], voters_health(None, expected=True), [], [])
    assert (silent.level, silent.sentence) == ("bad", "No voter replies, so no other master can be selected")
    assert problems(masters[:1], Health(0, "all is well"), [], late[1:]) == []


def test_a_master_that_rejects_writes_is_one_problem() -> None:
    rejecting = Master("a:1", replies=True, rejects="snapshot", memory_level=1)
    findings = check_server("a:1", {"aof_enabled": "1"}, None, Settings(), rejects="snapshot")
    findings.append(Finding("risk", "redis://a:1", "Redis returned an error: MISCONF", STOPS_ALL))
    [problem] = problems([rejecting], None, findings, [])
    assert (problem.level, problem.sentence) == ("bad", "Redis at a:1 rejects all writes")
    assert problem.effect == "Its last snapshot has failed. No message, commit or topic can be stored."
    assert "stop-writes-on-bgsave-error" in problem.fix


def test_a_killed_worker_is_a_problem() -> None:
    [problem] = problems([], None, [], [], missing=["a:9092"])
    assert (problem.level, problem.sentence) == ("warn", "Worker a:9092 has ended")


def test_an_expired_certificate_is_a_problem() -> None:
    now_s = time.time()
    ends = ending_certificates({"a:9092": now_s - 1, "b:9092": now_s + 86_500, "c:9092": now_s + 86_400 * 90})
    found = problems([], None, [], [], certificates=ends)
    assert [(each.level, each.sentence) for each in found] == [
        ("bad", "The certificate of worker a:9092 has expired"),
        ("warn", "The certificate of worker b:9092 expires in 1 d 0 h"),
    ]


def test_lost_data_are_a_problem_while_they_are_lost() -> None:
    [problem] = problems([Master("a:1", replies=True)], None, [], [], lost=True)
    assert (problem.level, problem.fix) == ("bad", "redbroker tier recover")


def test_the_page_opens_while_redis_hangs_and_names_the_server() -> None:
    with Server() as server, running_console(server.url) as site:
        assert "does not reply" not in site.text("/")
        with paused(server):
            began_s = time.monotonic()
            assert f"Redis at {server.address} does not reply" in site.text("/")
            assert time.monotonic() - began_s < 4
        wait_until(lambda: "does not reply" not in site.text("/"))


def test_the_checks_of_doctor_appear_with_the_command_that_fixes_them(site: Site) -> None:
    wait_until(lambda: "CONFIG SET appendonly yes" in site.text("/"))
    assert "The checks run" not in site.text("/")


def test_a_newcomer_copies_the_commands_and_sees_the_topic_appear(site: Site, tab: Any, tmp_path: Path) -> None:
    tab.goto("/")
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
    commands = tab.locator("#first-topic").inner_text()
    (tmp_path / "app.py").write_text(tab.locator("#first-app").inner_text())
    shown = subprocess.run(["sh", "-ec", commands], env=environment, capture_output=True, text=True, check=True)
    assert "hello" in shown.stdout
    tab.get_by_role("link", name="greetings").wait_for()  # without a reload
    with subprocess.Popen([sys.executable, "-u", tmp_path / "app.py"], stdout=subprocess.PIPE, text=True) as app:
        assert app.stdout is not None
        assert app.stdout.readline() == "b'hello'\n"
        app.kill()
