"""The list of problems if no engine can open: those that a running process would show."""

from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.problem_rows import Problem, build_problem, sort_problems
from redbroker.admin.reports.problems.open_slots import OpenSlot
from redbroker.admin.reports.problems.storage import find_storage_problems
from redbroker.admin.reports.problems.storage_state import WAIT_S, Master, StorageState
from redbroker.engine.health.rejections import REJECTIONS, find_connection_rejection
from redbroker.engine.health.status import ClusterStatus
from redbroker.engine.storage_url import format_storage_name

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.base.errors import KafkaError
    from redbroker.engine.storage import Storage
    from redbroker.settings.config import Settings

WITHOUT_CONNECTION = ("redis_unreachable", "redis_is_replica", "redis_closed_handshake")
"""The kinds of errors if Redis gives no connection."""


async def load_server_problems(
    storage: Storage, extensions: ReportExtensions, settings: Settings, failure: KafkaError
) -> list[Problem]:
    """Return what the servers show without an engine. If that explains nothing, the `failure` is the problem."""
    rejections = await storage.rejections(WAIT_S)
    masters = []
    for address, status in (await ClusterStatus(storage, settings).load_masters(WAIT_S)).items():
        expected = 0 if status else _guess_replicas(settings)  # only the advice for a silent master needs it
        rejects = rejections.get(address, "")
        masters.append(Master(address, replies=status is not None, rejects=rejects, expected=expected))
    sources = await storage.find_stalled_slots(WAIT_S)
    open_slots = [OpenSlot(slot, source) for slot, source in sources.items()]
    voters = await extensions.load_voters(storage, settings)
    state = StorageState(masters=masters, open_slots=open_slots, voters=voters, is_redis_cluster=storage.cluster)
    problems = find_storage_problems(state, ReportRequest())
    if not any(problem["severity"] == "critical" for problem in problems):
        problems.append(_describe_failure(failure))
    return sort_problems(problems)


def _describe_failure(failure: KafkaError) -> Problem:
    cause, _, fix = failure.message.partition("; fix: ")
    has_lost_data = failure.kind == "redis_lost_data"
    return build_problem(
        "redis_lost_data" if has_lost_data else "cluster_fault",
        "critical",
        "cluster",
        "",
        sentence="Redis has lost its data" if has_lost_data else "The storage cannot be used",
        effect=f"{cause.rstrip('.')}. So no worker, app or command can start with these settings.",
        remedy=f"The fix: {fix}" if fix else "Remove that cause.",
    )


def find_connection_problems(settings: Settings, failure: KafkaError) -> list[Problem]:
    """Return the problem of a Redis that is down, full or loading. Other failures, as of the login, are none.

    It is for a `failure` to connect at all. `rejects` is Redis's reason, or empty if Redis seems to be down.
    """
    rejects = find_connection_rejection(failure.message) or ""  # by the words of Redis, which the message quotes
    if failure.kind not in WITHOUT_CONNECTION and rejects != "loading":
        return []
    address = format_storage_name(settings.storage_url).removeprefix("redis://")
    if not rejects and failure.kind == "redis_closed_handshake":
        return [_describe_closed_handshake(address)]
    if not rejects and failure.kind == "redis_is_replica":
        rejects = "replica"
    expected = _guess_replicas(settings)
    state = StorageState(masters=[Master(address, replies=False, rejects=rejects, expected=expected)])
    return find_storage_problems(state, ReportRequest())


def _describe_closed_handshake(address: str) -> Problem:
    """Return the problem of a server that gives no reason. It advises no failover, as Redis may serve others."""
    return build_problem(
        "redis_down",
        "critical",
        "redis",
        address,
        sentence=f"Redis at {address} closes new connections during the TLS handshake",
        effect="It gives no reason. Processes that need a connection wait.",
        remedy=(
            f"Redis does that at its limit of connections: {REJECTIONS['connections'].fix}. Otherwise, check that this"
            " port has TLS, and that Redis runs if it is behind a proxy."
        ),
    )


def _guess_replicas(settings: Settings) -> int:
    """Return how many replicas a master that does not reply may have, judging by the settings."""
    return settings.replicas or format_storage_name(settings.storage_url).count(",")
