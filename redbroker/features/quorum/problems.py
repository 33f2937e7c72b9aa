"""The voters in the list of problems: loads their health, and describes it."""

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.reports.problems.storage import capitalize
from redbroker.admin.reports.problems.storage_state import try_within
from redbroker.admin.reports.voters import CopyRow, VoterRow, VoterStatus
from redbroker.engine.storage import VotedState
from redbroker.features.quorum.health import STOPPED, WELL, Health, assess_health
from redbroker.features.quorum.overview import Overview, read_overview
from redbroker.features.quorum.redis.discovery import as_full_state
from redbroker.settings.config import Settings

VOTERS_S = 6.0
"""Enough to wait for a voter and then for a copy that hang."""
NO_VOTER = Health(STOPPED, "no voter replies, so no other master can be selected")


async def load_status(settings: Settings, state: VotedState) -> VoterStatus:
    """Ask the voters and the copies, and return their health, with a row for each of them. This raises nothing."""
    overview = await try_within(VOTERS_S, read_overview(settings, as_full_state(state)))
    if overview is None or not overview.report.voters:
        return build_status(NO_VOTER)
    status = build_status(assess_health(overview))
    return status._replace(copy_rows=_list_copies(overview), voter_rows=_list_voters(overview))


def build_status(health: Health) -> VoterStatus:
    """Return a status without rows. It has a problem unless the voters and their copies are well."""
    problem = None if health.code == WELL else _describe_voters(health)
    return VoterStatus(problem, stops_writes=health.stops_writes)


def _list_copies(overview: Overview) -> list[CopyRow]:
    rows = []
    for shard_index, copies in enumerate(overview.shards):
        for copy in copies:
            is_in_sync = copy.replies and copy.in_sync
            rows.append(CopyRow(shard_index, copy.address, copy.state, is_in_sync, copy.lag_bytes))
    return rows


def _list_voters(overview: Overview) -> list[VoterRow]:
    report = overview.report
    rows = []
    for number, address in report.state.voters.items():
        if number in report.errors:
            rows.append(VoterRow(number, address, state=report.errors[number], replies=False))
        else:
            role = "leader" if number == report.leader else "follows"
            rows.append(VoterRow(number, address, state=role, replies=True))
    return rows


def _describe_voters(voters: Health) -> Problem:
    sentence, _, advice = voters.sentence.partition(". fix: ")
    has_stopped = voters.code == STOPPED
    return build_problem(
        "voters",
        "critical" if has_stopped else "warning",
        "cluster",
        "",
        detail="failovers" if has_stopped and not voters.stops_writes else "",
        sentence=capitalize(sentence),
        effect="" if has_stopped else "Another failure may stop writes.",
        remedy="See how to continue." if advice else "See which voters and copies are missing, and start them.",
        fix="redbroker cluster status",
    )
