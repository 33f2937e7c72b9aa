"""Reports about services, for the tests of what shows them: a shop of 3 services, and a company of 30."""

import random
import time
from typing import Any

from redbroker.admin.reports.problem_rows import build_problem, sort_problems
from redbroker.admin.reports.problems.listing import list_problems, mark_map
from redbroker.admin.reports.problems.symptoms import assess_link, find_worst
from redbroker.admin.reports.service_facts import ServiceFacts
from redbroker.admin.reports.services import LinkRow, ServiceMap, ServiceRow, TopicRow

COMPANY = {
    "storefront": "cart search recommender analytics",
    "mobile-api": "cart search analytics",
    "backoffice": "catalog pricing",
    "partner-import": "catalog",
    "accounts": "crm fraud newsletter",
    "catalog": "search recommender feeds",
    "pricing": "cart feeds",
    "cart": "orders",
    "orders": "billing fraud inventory analytics",
    "fraud": "billing",
    "billing": "orders ledger invoices shipping loyalty",
    "inventory": "purchasing shipping",
    "shipping": "tracking notifications",
    "returns": "billing inventory",
    "support": "returns crm",
    "tracking": "notifications",
    "invoices": "notifications archive",
    "ledger": "tax-reports archive",
    "loyalty": "notifications",
    "analytics": "warehouse-sink",
}
"""The services that read the topics of each service. Ten more only read."""
EVENTS = ("created", "changed", "deleted", "approved", "rejected", "viewed", "expired", "merged", "moved", "closed")


def writes(service: str, topic: str, records_per_s: float | None = 12.0) -> LinkRow:
    """Return the link of a service that writes."""
    return {
        "service": service,
        "topic": topic,
        "direction": "writes",
        "records_per_s": records_per_s,
        "health": "fine",
        "problem": None,
        "severity": None,
        "group": None,
        "members": None,
        "lag": None,
        "due": None,
        "done": None,
        "lag_s": None,
        "due_s": None,
        "is_paused": False,
        "outage": None,
        "waiting_keys": None,
        "open_dead_letters": 0,
        "dead_letter_topic": None,
        "error": None,
    }


def reads(service: str, topic: str, records_per_s: float | None = 12.0, **changes: Any) -> LinkRow:
    """Return the link of a service that reads, with a group of its name."""
    link: Any = writes(service, topic, records_per_s)
    link |= {"direction": "reads", "group": service, "members": 1, "lag": 0, "lag_s": 0.0, **changes}
    link |= {"due": link["lag"], "due_s": link["lag_s"], "done": 0, **changes}
    if not link["members"]:
        link["records_per_s"] = 0.0
    link["health"] = assess_link(link)
    row: LinkRow = link
    return row


def build_report(links: list[LinkRow], queues: tuple[str, ...] = ()) -> ServiceMap:
    """Return a report with the services and topics of these links."""
    services: list[ServiceRow] = []
    for name in sorted({link["service"] for link in links}):
        own_links = [link for link in links if link["service"] == name]
        runs = all(link["members"] != 0 for link in own_links)
        services.append(
            {
                "name": name,
                "kind": "sdk",
                "state": "running" if runs else "stopped",
                "health": find_worst(link["health"] for link in own_links),
                "problem": None,
                "severity": None,
                "processes": [{"name": "host:1", "last_seen_ms": 0}] if runs else [],
                "last_seen_ms": 0,
                "outboxes": [],
            }
        )
    topics: list[TopicRow] = [
        {
            "name": name,
            "kind": "queue" if name in queues else "topic",
            "folded": [],
            "open_dead_letters": 0,
            "health": "fine",
            "problem": None,
            "severity": None,
        }
        for name in sorted({link["topic"] for link in links})
    ]
    links = sorted(links, key=lambda link: (link["service"], link["direction"], link["topic"]))
    return add_problems(
        {"services": services, "topics": topics, "links": links, "unreadable_groups": [], "problems": []}
    )


def add_problems(report: ServiceMap) -> ServiceMap:
    """Return a report with the problems of its links and outboxes, and mark its parts."""
    facts = ServiceFacts(now_ms=time.time_ns() // 1_000_000, topics=frozenset(), groups={})
    problems = list_problems([], facts, report, [])
    for link in report["links"]:
        if link["open_dead_letters"] and link["group"]:
            topic = f"{link['topic']}.dlq"
            words: dict[str, Any] = {"sentence": f"Open dead letters in {topic}", "effect": "", "remedy": "Retry them."}
            readers = [(link["group"], link["topic"])]
            problems.append(build_problem("dead_letters", "warning", "topic", topic, readers=readers, **words))
    problems = sort_problems(problems)
    mark_map(report, problems)
    return {**report, "problems": problems}


def build_shop(**shipping: Any) -> ServiceMap:
    """Return three services with a cycle and a queue. The arguments change how `shipping` reads."""
    links = [
        writes("orders", "placed"),
        reads("billing", "placed"),
        writes("billing", "payments"),
        reads("orders", "payments"),
        reads("shipping", "payments", **shipping),
        writes("orders", "reminders"),
        reads("orders", "reminders"),
    ]
    return build_report(links, queues=("reminders",))


def build_company() -> ServiceMap:
    """Return 30 services with 200 topics, and one problem of each kind."""
    chance = random.Random(1)
    outage = {"function": "book", "since_ms": 0, "duration_s": 90.0, "reason": "no database", "members": ["m"]}
    outage |= {"holds_partition": False, "is_one_key": False, "others_succeed": False}
    problems: dict[tuple[str, str], dict[str, Any]] = {
        ("search", "catalog.created"): {"lag": 48_200, "lag_s": 754.0},
        ("ledger", "billing.created"): {"lag": 310, "lag_s": 90.0, "outage": outage},
        ("shipping", "billing.created"): {"open_dead_letters": 197, "dead_letter_topic": "billing.created.dlq"},
        ("purchasing", "inventory.created"): {"members": 0, "lag": 1_204, "lag_s": 3_900.0},
    }
    links = []
    for writer, readers in COMPANY.items():
        for event in EVENTS:
            topic = f"{writer}.{event}"
            rate = chance.lognormvariate(1, 2)
            links.append(writes(writer, topic, rate))
            subscribers = [reader for reader in readers.split() if event == "created" or chance.random() < 0.5]
            links += [reads(reader, topic, rate, **problems.get((reader, topic), {})) for reader in subscribers]
    return build_report(links)


def build_tangle() -> ServiceMap:
    """Return 30 services with 200 topics, where each service sends to three others by chance."""
    chance = random.Random(3)
    names = ["billing", *(f"service-{number}" for number in range(1, 30))]
    readers_by_writer = {name: chance.sample(names, 3) for name in names}
    links = []
    for number in range(200):
        writer = names[number % len(names)]
        readers = chance.sample(readers_by_writer[writer], chance.randint(1, 2))
        links.append(writes(writer, f"topic-{number}"))
        links += [reads(reader, f"topic-{number}") for reader in readers]
    return build_report(links)
