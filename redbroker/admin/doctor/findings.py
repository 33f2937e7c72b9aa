"""What `redbroker doctor` finds: risks in the settings of Redis and of the workers."""

import asyncio
import contextlib
import time
from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING, NotRequired, TypedDict

from redbroker.admin.doctor.exposure import RENEWAL_FIX, check_workers
from redbroker.admin.doctor.failed_start import load_server_problems
from redbroker.admin.doctor.full_memory import is_about_memory, name_largest_parts
from redbroker.admin.doctor.lost_records import (
    ADVICE,
    CHECK_S,
    find_losses,
    list_lost_partitions,
)
from redbroker.admin.doctor.slots.checks import check_open_slots, check_slots
from redbroker.admin.reports.problem_list import load_problems
from redbroker.admin.reports.problem_rows import Problem, select_pressing
from redbroker.admin.reports.problems.storage import FORGET_LOSSES, find_expiring_certificates, summarize_losses
from redbroker.admin.rules import check_rules
from redbroker.base.errors import KafkaError
from redbroker.engine import Engine
from redbroker.engine.extensions import Extensions
from redbroker.engine.health.findings import Finding
from redbroker.engine.log.survey import LogSurvey
from redbroker.engine.redis.exposure import check_exposure
from redbroker.engine.redis.inspection import check_memory, check_quorum, inspect
from redbroker.engine.redis.permissions import check_permissions
from redbroker.engine.storage_url import format_storage_name

if TYPE_CHECKING:
    from redbroker.admin.extensions import AdminExtensions
    from redbroker.engine.metadata.durability import Durability
    from redbroker.settings.config import Settings

__all__ = [
    "Finding",
    "StorageFacts",
    "describe_acks_all",
    "drop_listed_findings",
    "examine",
    "group_alike_findings",
    "is_about",
]

STOPS_ALL = "no worker, app or command can start"
"""What it costs if the storage cannot be opened."""


class StorageFacts(TypedDict):
    """What `redbroker doctor` shows above its findings. If the engine cannot open, it lacks most keys."""

    storage: str
    masters: NotRequired[list[str]]
    replicas: NotRequired[int]
    replicas_known_from: NotRequired[str]
    acks_all: NotRequired[str]
    copies_for_acks_all: NotRequired[int]
    copies_by_master: NotRequired[dict[str, int]]
    workers: NotRequired[list[str]]
    topics: NotRequired[int]
    cluster_id: NotRequired[str]
    bucket: NotRequired[str]
    losses: NotRequired[list[dict[str, object]]]
    """Only for JSON. The text has a finding instead."""
    problems: NotRequired[list[Problem]]
    """The list of problems, if `examine` was asked for it."""
    python: NotRequired[str]
    """The command adds it."""


async def examine(
    settings: Settings,
    engine_extensions: Extensions,
    extensions: AdminExtensions,
    *,
    uses_bucket: bool = True,
    finds_problems: bool = False,
) -> tuple[StorageFacts, list[Finding]]:
    """Check Redis and the workers. Return facts about the storage, and the findings, risks first.

    With `uses_bucket`, the bucket of tiered topics is tested, too. With `finds_problems`, the facts get `problems`.
    If the engine cannot open the storage, its servers are checked anyway: their settings are often the cause.
    """
    facts: StorageFacts = {"storage": format_storage_name(settings.storage_url)}
    try:
        async with Engine.open(settings, engine_extensions) as engine:
            _add_engine_facts(facts, engine)
            findings = await _check_cluster(engine, settings)
            bucket_url, tier_findings = await extensions.check_tier(engine, uses_bucket=uses_bucket)
            if bucket_url:
                facts["bucket"] = bucket_url
            findings += tier_findings
            survey = await _begin_survey(engine)
            if finds_problems:  # first, because reading the lags needs a survey that has cached no log yet
                facts["problems"] = await load_problems(engine, extensions, survey)
                await name_largest_parts(engine, extensions, facts["problems"])
            findings = await _check_losses(facts, engine, survey) + findings
            findings += await check_slots(engine, extensions, survey)
    except KafkaError as failure:
        facts["masters"], findings = await _check_servers_only(settings, engine_extensions)
        if finds_problems and "problems" not in facts:
            async with Engine.connect(settings, engine_extensions) as storage:
                facts["problems"] = await load_server_problems(storage, extensions, settings, failure)
        sentence, _, fix = failure.message.partition("; fix: ")
        failed_start = Finding("risk", facts["storage"], sentence, STOPS_ALL, fix, kind="failed_start")
        findings.insert(0, failed_start)
    return facts, sorted(findings, key=lambda finding: finding.level != "risk")


def _add_engine_facts(facts: StorageFacts, engine: Engine) -> None:
    """Add what an open engine knows about the masters, their copies, the workers and the topics."""
    durability = engine.durability
    slots_by_master = engine.storage.slots()
    facts["masters"] = list(slots_by_master)
    facts["replicas"] = durability.replicas_min
    facts["replicas_known_from"] = durability.source
    facts["acks_all"] = describe_acks_all(durability)
    facts["copies_for_acks_all"] = durability.copies_default
    facts["copies_by_master"] = {
        master: durability.required_copies(None, slot) for master, slot in slots_by_master.items()
    }
    facts["workers"] = [str(worker) for worker in engine.workers.live()]
    facts["topics"] = len(engine.topics.all())
    facts["cluster_id"] = engine.cluster_id


async def _check_cluster(engine: Engine, settings: Settings) -> list[Finding]:
    """Check the servers of Redis, the rules of the cluster, the voters and the workers, with an open engine."""
    storage = engine.storage
    own_settings = await engine.own_rules.read()
    memory_findings = await check_memory(storage, engine.settings, engine.pressure.evictable)
    findings = [*engine.findings, *memory_findings]
    findings += check_rules(engine, own_settings)
    findings += await check_permissions(storage, settings, thorough=True)
    findings += await check_exposure(storage, settings)
    findings += await check_quorum(storage)
    findings += check_workers(engine.workers.live())
    for address in await engine.workers.find_missing():
        findings.append(
            Finding(
                level="note",
                server=address,
                sentence="this worker has ended, but was not stopped",
                loses="clients use the others, if there are any",
                fix="read the end of its log, and start it again; if it is not needed:"
                f" redbroker doctor --forget-worker {address}",
                problem_kind="worker_ended",
            )
        )
    for address, expiry in find_expiring_certificates(engine.workers.certificates(), time.time()).items():
        findings.append(
            Finding(
                level="note",
                server=address,
                sentence=f"the TLS certificate of this worker {expiry}",
                loses="clients cannot connect after its end",
                fix=RENEWAL_FIX,
                problem_kind="certificate",
            )
        )
    return findings


async def _begin_survey(engine: Engine) -> LogSurvey:
    """Return the survey, a cache of the states of logs, that the checks of losses, lags and dead letters share."""
    survey = LogSurvey(engine.log, engine.status)
    with contextlib.suppress(KafkaError, TimeoutError):  # a master that fails has a finding of its own
        async with asyncio.timeout(CHECK_S):
            groups = await engine.groups.list()
            await survey.skip_unwritten_retries(engine.topics.all(), [group.name for group in groups])
    return survey


async def _check_losses(facts: StorageFacts, engine: Engine, survey: LogSurvey) -> list[Finding]:
    """Add the known losses of records to the facts. Return one finding for all of them, if there are any."""
    try:
        losses = await find_losses(engine, survey)
    except KafkaError:  # Redis fails, or lacks a command. The findings of the other checks say that
        return []
    facts["losses"] = [loss._asdict() for loss in losses]
    if not losses:
        return []
    finding = Finding(
        level="risk",
        server=facts["storage"],
        sentence=f"records were lost: {summarize_losses(losses)}",
        loses=list_lost_partitions(losses),
        fix=f"{ADVICE}, or with: {FORGET_LOSSES}",
        problem_kind="records_lost",
        is_tolerated=True,  # scripts read the exit code as a verdict on the storage as it is now
    )
    return [finding]


async def _check_servers_only(settings: Settings, engine_extensions: Extensions) -> tuple[list[str], list[Finding]]:
    """Check the servers of Redis and the voters without an engine. Return the masters' addresses, and the findings."""
    async with Engine.connect(settings, engine_extensions) as storage:
        masters = list(storage.slots())
        with contextlib.suppress(KafkaError):
            # This is called for its side effect: it records whether the server allows CONFIG GET and CONFIG SET, on
            # which the checks and fixes below depend.
            await check_permissions(storage, settings)
        findings = await check_open_slots(storage)
        findings += await inspect(storage, settings)
        findings += await check_memory(storage, settings, evictable={})
        findings += await check_exposure(storage, settings)
        findings += await check_quorum(storage)
    return masters, findings


def is_about(finding: Finding, problem: Problem) -> bool:
    """Return whether a finding and a problem say the same."""
    kind = problem["kind"]
    if finding.kind == "failed_start":  # it quotes the error of the start, and the problem may do so, too
        return finding.sentence.rstrip(".") in problem["effect"]
    # A problem without a name is about the whole cluster, so it fits a finding of any server.
    if problem["name"] not in ("", finding.server):
        return False
    if kind == "redis_rejects_writes" and finding.problem_kind == "memory_high":
        return is_about_memory(problem)
    if kind == "open_slot":  # a master can have several
        slot = problem["id"].removesuffix(":metadata").rpartition(":")[2]
        return str(finding.slot) == slot
    return finding.problem_kind == kind


def drop_listed_findings(findings: Iterable[Finding], problems: Sequence[Problem]) -> list[Finding]:
    """Return the findings that say something else than the problems that need a person."""
    pressing = select_pressing(problems)
    return [finding for finding in findings if not any(is_about(finding, problem) for problem in pressing)]


def group_alike_findings(findings: Iterable[Finding]) -> list[tuple[Finding, list[str]]]:
    """Merge findings that differ only in their server.

    Return pairs of a finding, whose `server` is empty, and the list of all servers that it applies to.
    """
    servers_by_finding: dict[Finding, list[str]] = {}
    for finding in findings:
        without_server = replace(finding, server="")
        servers_by_finding.setdefault(without_server, []).append(finding.server)
    return list(servers_by_finding.items())


def describe_acks_all(durability: Durability) -> str:
    """Say which copies acks=all waits for, and what happens if one is missing."""
    copies = durability.replication_factor
    if durability.source == "voters":
        copies_needed = durability.copies_default  # for topics that do not set min.insync.replicas
        description = f"waits for all copies in sync, at least {copies_needed}"
        if copies > copies_needed:
            description += f": writes continue if {copies - copies_needed} of {copies} copies fail"
        return description
    # The advice says whether writes stop while a copy is missing, and that continuing risks records in a failover.
    advice = durability.format_copies_advice()
    if not durability.waits_for_all or copies == 1:
        awaited_copies = str(durability)
        return f"waits for {awaited_copies}{advice}"
    voters_advice = "With voters, they continue without this risk (see `redbroker cluster`)"  # "they" are the writes
    return f"waits for all copies{advice}. {voters_advice}; managed Redis does not allow voters"
