"""`redbroker services` in its three formats."""

import asyncio
import re

import pytest

from redbroker.cli.services_view import describe_link
from redbroker.engine.groups.offsets import Commit
from redbroker.engine.reports.service_reports import Flow, OutboxState, ServiceReport
from tests.support.command import as_json, command
from tests.support.engines import engine_on
from tests.support.servers import Server
from tests.support.service_maps import reads

ODD_NAME = 'a"]) --> x\n%%{init}%% <b>`#1;\x1b[2J'


@pytest.fixture(autouse=True)
def shop(storage: Server) -> None:
    """web ─► orders ─► billing (stopped)        ODD_NAME ─► prices"""

    async def store() -> None:
        async with engine_on(storage) as engine:
            for topic in ("orders", "prices", "unused"):
                await engine.topics.create(topic, 1, {})
            await engine.offsets.commit("payments", [Commit("orders", 0, 0, -1, "")])
            reports = [
                ServiceReport("web", "sdk", "pod:1", {Flow("orders"): 1200.0}, OutboxState(3, 1, 600.0)),
                ServiceReport("web", "sdk", "pod:2", {Flow("orders"): 34.0}, OutboxState(3, 1, 600.0)),
                ServiceReport("billing", "sdk", "pod:3", {Flow("orders", "payments"): 9.0}, has_stopped=True),
                ServiceReport(ODD_NAME, "kafka", "", {Flow("prices"): 0.25}),
            ]
            for number, report in enumerate(reports):
                await engine.store_service_report(str(number), report)

    asyncio.run(store())


def test_text_has_each_service_with_its_links() -> None:
    result = command("services")
    assert result.code == 0
    problems_start = result.lines.index("! critical  The outbox of service web has failed events")
    assert [re.sub(r"up to [^;]+", "up to …", line) for line in result.lines[: problems_start - 1]] == [
        'a"]) --> x\\n%%{init}%% <b>`#1;\\x1b[2J  running, Kafka client',
        "  writes  prices               0.25/s",
        "",
        "billing  stopped",
        "  reads   orders as payments      0/s  no members",
        "",
        "web  running, 2 processes",
        "  writes  orders              1,234/s",
        "  outbox  3 waiting for up to …; 1 failed",
    ]


@pytest.mark.parametrize(
    ("due", "expected"),
    [
        (5, "5 waiting for up to 9.0 s"),
        (2, "2 waiting for up to 9.0 s; 3 running or not due"),
        (0, "5 running or not due"),
    ],
)
def test_only_due_records_are_called_waiting(due: int, expected: str) -> None:
    assert describe_link(reads("billing", "orders", lag=5, due=due, due_s=9.0)) == expected


def test_one_service_is_shown_with_its_neighbours() -> None:
    service_map = as_json("services", "billing")
    assert [row["name"] for row in (*service_map["services"], *service_map["topics"])] == ["billing", "web", "orders"]
    result = command("services", "biling")
    assert result.code == 1
    assert "billing" in result.err


def test_no_name_can_change_the_diagram() -> None:
    lines = command("services", "--format", "mermaid").lines
    labels = re.findall(r'"([^"]*)"', "\n".join(lines))
    assert not re.search(r"[#<>%`;\x1b]", re.sub(r"#\d+;|<br>", "", "".join(labels)))
    assert [re.sub(r'"[^"]*"', "…", line).strip() for line in lines] == [
        "flowchart LR",
        "s0(…)",
        "s1(…)",
        "s2(…)",
        "t0[…]",
        "t1[…]",
        "s0 -->|…| t1",
        "t0 -->|…| s1",
        "s2 -->|…| t0",
        "style s2 stroke:#d33b3b,stroke-width:3px",
    ]
