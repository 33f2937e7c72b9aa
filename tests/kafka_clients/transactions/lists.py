"""Scenes with the requests that list and describe transactional ids."""

import asyncio
from typing import Any

from tests.kafka_clients.transactions.producer import error_name, until
from tests.kafka_clients.transactions.stage import STATES, Cells, Stage, identity, scene


@scene("DescribeTransactions")
def describe(stage: Stage) -> Cells:
    async def cell(state: str, protocol: int) -> str:
        producer = await stage.in_state(state, protocol)
        found = await producer.settled()
        topics = " ".join(f"{each.topic}{each.partitions}".replace(stage.topic, "topic") for each in found.topics)
        started = "started" if found.transaction_start_time_ms > 0 else f"start {found.transaction_start_time_ms}"
        return (
            f"{error_name(found.error_code)}, {found.transaction_state}{identity(producer, found)},"
            f" time-out {found.transaction_timeout_ms}, {started}, {topics or 'no topic'}"
        )

    async def names(*names: str) -> str:
        response = await stage.ask("DescribeTransactions", 0, transactional_ids=list(names))
        found = [
            f"{each.transactional_id!r} {error_name(each.error_code)} {each.transaction_state!r}"
            f" {each.transaction_timeout_ms} {each.transaction_start_time_ms} {each.producer_id} {each.producer_epoch}"
            for each in response.transaction_states
        ]
        return "; ".join(found) or "nothing"

    return {
        **{
            f"{state}, EndTxn v{version}": cell(state, protocol)
            for state in STATES
            for protocol, version in ((1, 4), (2, 5))
        },
        "unknown id": names("unknown"),
        "empty id": names(""),
        "no id": names(),
    }


@scene("ListTransactions")
def listed(stage: Stage) -> Cells:
    async def prepared() -> dict[str, Any]:
        return {state: await stage.in_state(state) for state in ("Empty", "Ongoing", "committed", "aborted")}

    producers = asyncio.ensure_future(prepared())

    async def cell(
        version: int, *, only: str = "", older_ms: int = -1, pattern: str | None = None, **fields: Any
    ) -> str:
        known = await producers
        if only:
            fields["producer_id_filters"] = [known[only].id]
        if pattern:
            pattern = pattern.replace("RUN", stage.run)

        async def ask() -> Any:
            response = await stage.ask(
                "ListTransactions", version, duration_filter=older_ms, transactional_id_pattern=pattern, **fields
            )
            states.update((each.transactional_id, each.transaction_state) for each in response.transaction_states)
            ending = [name for name in names if states.get(name, "").startswith("Prepare")]
            return not ending and response

        names = {each.name for each in known.values()}
        states = dict[str, str]()
        response = await until(ask)
        if response.error_code:
            return error_name(response.error_code)
        found = [f"{name} ({states[each.name]})" for name, each in known.items() if each.name in states]
        unknown = f"; unknown states {response.unknown_state_filters}" if response.unknown_state_filters else ""
        return (", ".join(found) or "none") + unknown

    return {
        "v0": cell(0),
        "v1": cell(1),
        "v2": cell(2),
        "states Ongoing and Empty": cell(2, state_filters=["Ongoing", "Empty"]),
        "states CompleteCommit": cell(2, state_filters=["CompleteCommit"]),
        "states ongoing": cell(2, state_filters=["ongoing"]),
        "states Ongoing and Other": cell(2, state_filters=["Ongoing", "Other"]),
        "states Other": cell(2, state_filters=["Other"]),
        "states Dead and PrepareEpochFence": cell(2, state_filters=["Dead", "PrepareEpochFence"]),
        "one producer id": cell(2, only="committed"),
        "unknown producer id": cell(2, producer_id_filters=[-1]),
        "older than 0 ms": cell(2, older_ms=0),
        "older than a minute": cell(2, older_ms=60_000),
        "older than -5 ms": cell(2, older_ms=-5),
        "pattern of the whole id": cell(2, pattern="x-RUN-.*"),
        "pattern of the beginning": cell(2, pattern="x-RUN"),
        "empty pattern": cell(2, pattern=""),
        "invalid pattern": cell(2, pattern="x-["),
        "pattern with look-ahead": cell(2, pattern="(?=x).*"),
    }
