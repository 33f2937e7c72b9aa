"""The first page: whether all is well, and what runs: workers, Redis masters, the busiest topics, and late groups.

Each part waits a second for Redis at most, so the page also opens while a server hangs, and names it.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from typing import TYPE_CHECKING, Any

from starlette.responses import RedirectResponse
from starlette.routing import Route

from redbroker.base.errors import KafkaError
from redbroker.base.timeouts import timeout
from redbroker.broker.authorizer import CLUSTER_NAME
from redbroker.console.access import Permission
from redbroker.console.context import cluster_of, console_of, visitor_of
from redbroker.console.forms import form_of
from redbroker.console.pages.counts import count_messages
from redbroker.console.pages.dead_letters import USUAL_NAME
from redbroker.console.pages.problems import (
    Master,
    Verdict,
    of_checks,
    of_cluster,
    of_groups,
    of_letters,
    without_names,
)
from redbroker.console.rendering import page
from redbroker.engine.quorum.overview import Overview
from redbroker.engine.quorum.overview import overview as voters_overview
from redbroker.operations.dead_letters.letters import count_dead_letters, find_dead_letter_topics
from redbroker.operations.doctor.exposure import find_expiring_certificates
from redbroker.operations.doctor.findings import Finding, group_alike_findings
from redbroker.operations.doctor.quorum_health import STOPPED, Health, assess_health

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response

    from redbroker.console.access import Visitor
    from redbroker.console.context import Console
    from redbroker.engine import Engine
    from redbroker.engine.health.status import MasterStatus


ROWS = 8
"""Topics, groups and workers that the page lists. The other pages have all."""
WAIT_S = 1.0
NEW_LETTERS_S = 600
"""Older dead letters are no problem of now."""
NO_VOTER = Health(STOPPED, "no voter replies, so no other master can be selected")


async def overview(request: Request) -> Response:
    """`/`."""
    console = console_of(request)
    visitor = visitor_of(request)
    engine = console.engine
    history = console.history
    sees_cluster = visitor.sees_cluster
    masters, shards, missing, _ = await asyncio.gather(
        read_masters(engine), read_voters(engine), refresh_workers(console), history.refresh()
    )
    groups = [row for row in history.lag_rows if visitor.sees_lag(row)]
    cluster = of_cluster(
        masters,
        voters_health(shards, expected=engine.storage.quorum is not None),
        lost=engine.topics.lost,
        live=len(engine.workers.live()),
        missing=missing,
        certificates=find_expiring_certificates(engine.workers.certificates()),
        emptied=engine.workers.saw_loss(),
        any_topic=bool(engine.topics.all()),
    )
    findings: list[Finding] | str | None = []
    if sees_cluster:
        state = [each.sentence for each in cluster], [each.rejects for each in masters]
        findings = await console.checkup.newest(state, 0 if cluster else WAIT_S)
    verdict = Verdict(
        cluster if sees_cluster else without_names(cluster),
        of_checks(findings, cluster),
        of_groups(groups, current=history.is_current),
        of_letters(await new_letters(console, visitor)),
    )
    topics = busiest(console, visitor)
    await count_messages(console, topics[:ROWS], "topic")
    late = sorted((row for row in groups if row["lag"]), key=lambda row: -(row["lag_s"] or 0))
    return page(
        request,
        "overview.html",
        sees_cluster=sees_cluster,
        verdict=verdict,
        workers=engine.workers.live(),
        missing=missing or {},
        workers_known=missing is not None,
        current=history.is_current,
        may_forget=visitor.changes(Permission.ALTER_CLUSTER, CLUSTER_NAME),
        masters=masters,
        shards=shards,
        topics=topics[:ROWS],
        topic_count=len(topics),
        any_topic=not sees_cluster or bool(engine.topics.all()),
        rate=sum(row["rate"] or 0 for row in topics),
        group_count=len({row["group"] for row in groups}),
        late=late[:ROWS],
        late_count=len({row["group"] for row in late}),
        findings=group_alike_findings(findings) if isinstance(findings, list) else [],
        rows=ROWS,
    )


async def forget_worker(request: Request) -> Response:
    """`POST /workers/forget`: expect a missing worker no longer. A second click changes nothing."""
    visitor_of(request).require_change(Permission.ALTER_CLUSTER, CLUSTER_NAME)
    await cluster_of(request).forget_worker((await form_of(request)).get("address", ""))
    return RedirectResponse("/", 303)


def busiest(console: Console, visitor: Visitor) -> list[dict[str, Any]]:
    """Return the topics that the visitor may see, those with the most messages per second first."""
    rows = [
        {"topic": name, "rate": state.rate, "messages": state.messages}
        for name, state in console.history.topics.items()
        if visitor.sees_topic(name)
    ]
    return sorted(rows, key=lambda row: (-(row["rate"] or 0), -(row["messages"] or 0), row["topic"]))


async def new_letters(console: Console, visitor: Visitor) -> dict[str, int] | None:
    """Return topics with new dead letters, and how many of their letters were not resent; None after an error.

    Only topics with a usual name such as orders.dlq are checked, because the page is loaded every few seconds.
    """
    since_ms = (time.time() - NEW_LETTERS_S) * 1_000
    found = {}
    usual = [
        topic
        for name, state in console.history.topics.items()
        if USUAL_NAME.search(name) and (state.newest_ms or 0) > since_ms and visitor.allows(Permission.READ_TOPIC, name)
        if (topic := console.engine.topics.get(name))
    ]
    with contextlib.suppress(KafkaError, TimeoutError):
        async with timeout(WAIT_S):
            for topic in await find_dead_letter_topics(console.cluster, usual[:ROWS]):
                waiting, _ = await count_dead_letters(console.cluster, topic)
                if waiting:
                    found[topic.name] = waiting
        return found
    return None


async def read_masters(engine: Engine) -> list[Master]:
    """Read the state of each Redis master. Those that do not reply within `WAIT_S` have none."""
    slots = engine.storage.slots()
    masters, rejections = await asyncio.gather(engine.status.masters(WAIT_S), engine.storage.rejections(WAIT_S))
    return [
        master_of(engine, address, slots.get(address), found)._replace(rejects=rejections.get(address, ""))
        for address, found in masters.items()
    ]


def master_of(engine: Engine, address: str, slot: int | None, found: MasterStatus | None) -> Master:
    """Return a master with its memory and replicas."""
    if found is None:
        return Master(address, replies=False)
    info = found.info
    pressure = engine.pressure
    loses_records = info.get("maxmemory_policy", "").startswith("allkeys")
    return Master(
        address,
        replies=True,
        seconds=found.seconds,
        used=int(info.get("used_memory", 0)),
        limit=int(info.get("maxmemory", 0)),
        share=pressure.shares.get(address, 0.0),
        evicted=int(info.get("evicted_keys", 0)) if loses_records else 0,
        replicas=int(info.get("connected_slaves", 0)),
        expected=0 if slot is None or engine.storage.quorum else engine.durability.replicas(slot),
        memory_level=pressure.levels.get(address, 0),
    )


async def read_voters(engine: Engine) -> Overview | None:
    """Return the state of the voters and of all copies; None without voters, or if none replies."""
    if engine.storage.quorum is None:
        return None
    with contextlib.suppress(KafkaError, TimeoutError):
        async with timeout(2 * WAIT_S):
            return await voters_overview(engine.settings)
    return None


def voters_health(seen: Overview | None, *, expected: bool) -> Health | None:
    """Return whether the voters and copies are well; None if there should be no voters."""
    if seen is not None:
        return assess_health(seen)
    return NO_VOTER if expected else None


async def refresh_workers(console: Console) -> dict[str, int] | None:
    """Read the live workers, and return the missing ones. None: Redis does not reply, or lacks their heartbeats."""
    workers = console.engine.workers
    with contextlib.suppress(KafkaError, TimeoutError):
        async with timeout(WAIT_S):
            await workers.refresh()
            if not (workers.silent and (console.access.through_worker or await workers.hindered())):
                return await workers.missing()
    return None


routes = [Route("/", overview), Route("/workers/forget", forget_worker, methods=["POST"])]
