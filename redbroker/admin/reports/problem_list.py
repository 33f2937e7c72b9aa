"""Loads the list of problems of the whole cluster, for `redbroker doctor` and the metrics."""

import contextlib
from collections.abc import Mapping
from typing import TYPE_CHECKING

from redbroker.admin.reports import ReportRequest
from redbroker.admin.reports.dead_letters import DeadLetterRow, load_open_dead_letters
from redbroker.admin.reports.problems.storage_state import load_storage_state, update_storage_state
from redbroker.admin.reports.service_facts import NO_FACTS, ServiceFacts, load_service_facts
from redbroker.admin.reports.services import build_service_map
from redbroker.base.errors import KafkaError

if TYPE_CHECKING:
    from redbroker.admin.reports.extensions import ReportExtensions
    from redbroker.admin.reports.problem_rows import Problem
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag
    from redbroker.engine.log.survey import LogSurvey


async def load_problems(engine: Engine, extensions: ReportExtensions, survey: LogSurvey) -> list[Problem]:
    """Return all problems, the worst first. What cannot be read is one of them. `survey` must have read no log yet."""
    storage = await load_storage_state(engine, extensions)
    facts = NO_FACTS
    dead_letters = None
    if not storage.stops_reports:
        with contextlib.suppress(KafkaError):
            await engine.topics.reload()
            names = [group.name for group in await engine.groups.list()]
            lags = await engine.lags.read(names, survey=survey)
            facts, dead_letters = await load_work(engine, extensions, dict(zip(names, lags, strict=True)), survey)
            storage = await update_storage_state(engine, extensions, storage)
    return build_service_map(facts, dead_letters, ReportRequest(), storage)["problems"]


async def load_work(
    engine: Engine, extensions: ReportExtensions, group_lags: Mapping[str, GroupLag | KafkaError], survey: LogSurvey
) -> tuple[ServiceFacts, list[DeadLetterRow] | None]:
    """Return the facts and the open dead letters. What cannot be read is `NO_FACTS` or None."""
    facts = NO_FACTS
    dead_letters = None
    with contextlib.suppress(KafkaError):
        facts = await load_service_facts(engine, extensions, group_lags)
        dead_letters = await load_open_dead_letters(engine, ReportRequest(), survey)
    return facts, dead_letters
