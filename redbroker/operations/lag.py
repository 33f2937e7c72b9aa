"""How far groups are behind, one row per group and topic, the largest lag first."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from redbroker.errors import KafkaError, raised
from redbroker.operations.groups import not_found

if TYPE_CHECKING:
    from redbroker.engine import Engine
    from redbroker.engine.groups.lag import GroupLag


async def lag_rows(engine: Engine, names: list[str]) -> list[dict[str, Any]]:
    """The current lag; raises GROUP_ID_NOT_FOUND if a named group does not exist.

    Without names, a group that cannot be read has a row with the error.
    """
    states = {} if names else {each.name: each.state for each in await engine.groups.list()}
    wanted = names or [*states]
    rows: list[dict[str, Any]] = []
    for name, answer in zip(wanted, await engine.lags.read(wanted), strict=True):
        if isinstance(answer, KafkaError) and not names:
            rows.append(no_lag(name, states[name]) | {"lag": None, "lag_s": None, "error": str(answer)})
            continue
        found = raised(answer)
        if found.group is None and names:
            raise await not_found(engine, name)
        rows += rows_of(name, found)
    return sorted(rows, key=by_lag)


def by_lag(row: Mapping[str, Any]) -> Any:
    """Sort rows that cannot be read first, then by lag."""
    return row["lag"] is not None, -(row["lag"] or 0), row["group"], row["topic"] or ""


def no_lag(name: str, state: str) -> dict[str, Any]:
    """The row of a group that reads no topic."""
    return {"group": name, "state": state, "topic": None, "lag": 0, "lag_s": 0.0, "error": None}


def rows_of(name: str, found: GroupLag) -> list[dict[str, Any]]:
    """One row per topic that the group reads; one row without a topic if it reads none. Empty without the group."""
    if found.group is None:
        return []
    empty = no_lag(name, found.group.state)
    rows: dict[str, dict[str, Any]] = {}
    for at, lag in found.partitions.items():
        row = rows.setdefault(at.topic, empty | {"topic": at.topic})
        if isinstance(lag, KafkaError):
            row |= {"lag": None, "lag_s": None, "error": str(lag)}
        elif row["error"] is None:
            row |= {"lag": row["lag"] + lag.records, "lag_s": max(row["lag_s"], round(lag.seconds, 1))}
    return list(rows.values()) or [empty]
