"""The voters in the list of problems: loads their health, and describes it."""

from redbroker.admin.reports.problem_rows import Problem, build_problem
from redbroker.admin.reports.problems.storage import capitalize
from redbroker.admin.reports.problems.storage_state import try_within
from redbroker.engine.storage import VotedState
from redbroker.features.quorum.health import STOPPED, WELL, assess_health
from redbroker.features.quorum.health import Health as Health
from redbroker.features.quorum.overview import Overview as Overview
from redbroker.features.quorum.overview import read_overview
from redbroker.features.quorum.redis.discovery import as_full_state
from redbroker.settings.config import Settings

VOTERS_S = 6.0
"""Enough to wait for a voter and then for a copy that hang."""
NO_VOTER = Health(STOPPED, "no voter replies, so no other master can be selected")


async def load_health(settings: Settings, state: VotedState) -> tuple[Overview | None, Health]:
    """Return what the voters show, or None if none replies, and their health."""
    shards = await try_within(VOTERS_S, read_overview(settings, as_full_state(state)))
    if shards is None or not shards.report.voters:
        return None, NO_VOTER
    return shards, assess_health(shards)


def find_problems(voters: Health) -> list[Problem]:
    """Return the problem of the voters and their copies, if they are not well."""
    return [] if voters.code == WELL else [_describe_voters(voters)]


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
