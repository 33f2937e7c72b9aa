"""Scenes with the requests for which only the transaction coordinator is needed."""

from typing import Any

from tests.kafka_clients.transactions.producer import Producer, error_name
from tests.kafka_clients.transactions.stage import (
    EPOCHS,
    IDS,
    OTHER_ID,
    STATES,
    Cells,
    Stage,
    after,
    answer,
    final,
    identified,
    scene,
    top,
)
from tests.support.requests import error_codes


def end_cells(stage: Stage, version: int, states: tuple[str, ...] = STATES) -> Cells:
    """Return all cells of EndTxn."""
    protocol = 2 if version >= 5 else 1

    async def cell(state: str, committed: bool, change: dict[str, Any]) -> str:
        producer = await stage.in_state(state, protocol)
        fields = identified(producer, change)
        note, response = await final(lambda: stage.ask("EndTxn", version, committed=committed, **fields), top)
        return note + answer(producer, response) + await after(producer)

    cells = {
        f"{state}, {'commit' if committed else 'abort'}, {name}": cell(state, committed, change)
        for state in states
        for committed in (True, False)
        for name, change in EPOCHS.items()
    }
    return cells | {f"Ongoing, commit, {name}": cell("Ongoing", True, change) for name, change in IDS.items()}


@scene("EndTxn v1")
def end_v1(stage: Stage) -> Cells:
    return end_cells(stage, 1, ("Ongoing",))


@scene("EndTxn v4")
def end_v4(stage: Stage) -> Cells:
    return end_cells(stage, 4)


@scene("EndTxn v5")
def end_v5(stage: Stage) -> Cells:
    return end_cells(stage, 5)


def init_cells(stage: Stage, version: int, protocol: int, states: tuple[str, ...]) -> Cells:
    """Return the cells of InitProducerId for a known transactional id."""

    async def cell(state: str, change: dict[str, int]) -> str:
        producer = await stage.in_state(state, protocol)
        fields = {name: value + getattr(producer, name.removeprefix("producer_")) for name, value in change.items()}
        fields |= {"transactional_id": producer.name, "transaction_timeout_ms": 60_000}
        note, response = await final(lambda: stage.ask("InitProducerId", version, **fields), top)
        return note + answer(producer, response) + await after(producer)

    changes: dict[str, dict[str, int]] = {"no producer id": {}}
    if version >= 3:
        changes |= {f"epoch {each:+}": {"producer_id": 0, "producer_epoch": each} for each in (-2, -1, 0, 1, 2)}
        changes["other producer id"] = {"producer_id": OTHER_ID, "producer_epoch": 0}
    return {f"{state}, {name}": cell(state, change) for state in states for name, change in changes.items()}


@scene("InitProducerId v0")
def init_v0(stage: Stage) -> Cells:
    return init_cells(stage, 0, 1, ("Empty", "Ongoing"))


@scene("InitProducerId v3")
def init_v3(stage: Stage) -> Cells:
    return init_cells(stage, 3, 1, ("Empty", "Ongoing"))


@scene("InitProducerId v5")
def init_v5(stage: Stage) -> Cells:
    return init_cells(stage, 5, 1, (*STATES, "resumed"))


@scene("InitProducerId v5 after EndTxn v5")
def init_v5_after_v5(stage: Stage) -> Cells:
    return init_cells(stage, 5, 2, STATES[1:])


@scene("InitProducerId v5, single fields")
def init_fields(stage: Stage) -> Cells:
    async def cell(**fields: Any) -> str:
        producer = stage.producer()
        named = {"transactional_id": producer.name, "transaction_timeout_ms": 60_000} | fields
        return answer(producer, await stage.ask("InitProducerId", 5, **named))

    plain = {"transactional_id": None}
    return {
        "time-out -1": cell(transaction_timeout_ms=-1),
        "time-out 0": cell(transaction_timeout_ms=0),
        "time-out 1": cell(transaction_timeout_ms=1),
        "time-out 900000": cell(transaction_timeout_ms=900_000),
        "time-out 900001": cell(transaction_timeout_ms=900_001),
        "new transactional id, with a producer id and epoch": cell(producer_id=OTHER_ID, producer_epoch=3),
        "producer id without epoch": cell(producer_id=7),
        "epoch without producer id": cell(producer_epoch=0),
        "empty transactional id": cell(transactional_id=""),
        "no transactional id": cell(**plain),
        "no transactional id, time-out -1": cell(transaction_timeout_ms=-1, **plain),
        "no transactional id, time-out 900001": cell(transaction_timeout_ms=900_001, **plain),
        "no transactional id, with a producer id and epoch": cell(producer_id=OTHER_ID, producer_epoch=3, **plain),
        "no transactional id, producer id without epoch": cell(producer_id=7, **plain),
    }


def results(stage: Stage, topics: Any) -> str:
    """Return the errors of AddPartitionsToTxn, ordered by topic and partition."""
    found = sorted(
        (topic.name.replace(stage.topic, "topic"), part.partition_index, error_name(part.partition_error_code))
        for topic in topics
        for part in topic.results_by_partition
    )
    return ", ".join(f"{name}/{index} {error}" for name, index, error in found) or "no result"


async def members(stage: Stage, producer: Producer) -> str:
    """Return the state of the transactional id, and the partitions in the transaction."""
    described = await producer.settled()
    found = sorted(
        f"{each.topic}/{index}".replace(stage.topic, "topic") for each in described.topics for index in each.partitions
    )
    return f"{await after(producer)}, {' '.join(found) or 'no partition'}"


def add_cells(stage: Stage, version: int, states: tuple[str, ...]) -> Cells:
    """Return the cells of AddPartitionsToTxn with one transaction, up to v3."""

    async def cell(state: str, change: dict[str, Any], *topics: tuple[str, list[int]]) -> str:
        producer = await stage.in_state(state)
        fields = {f"v3_and_below_{name}": value for name, value in identified(producer, change).items()}
        fields["v3_and_below_topics"] = [{"name": name, "partitions": indexes} for name, indexes in topics]
        note, response = await final(lambda: stage.ask("AddPartitionsToTxn", version, **fields), error_codes)
        return note + results(stage, response.results_by_topic_v3_and_below) + await members(stage, producer)

    one = (stage.topic, [1])
    cells = {f"{state}, {name}": cell(state, change, one) for state in states for name, change in EPOCHS.items()}
    cells |= {f"Ongoing, {name}": cell("Ongoing", change, one) for name, change in IDS.items()}
    return cells | {
        "unknown topic": cell("Empty", {}, ("missing", [0])),
        "known and unknown topic": cell("Empty", {}, one, ("missing", [0])),
        "known and unknown partition": cell("Empty", {}, (stage.topic, [0, 1, 9])),
        "known and unknown topic, wrong epoch": cell("Empty", {"epoch": 1}, one, ("missing", [0])),
        "partition twice": cell("Empty", {}, (stage.topic, [1, 1])),
        "topic twice": cell("Empty", {}, one, (stage.topic, [2])),
        "partition in the transaction": cell("Ongoing", {}, (stage.topic, [0])),
        "no topic": cell("Empty", {}),
        "no partition": cell("Empty", {}, (stage.topic, [])),
    }


@scene("AddPartitionsToTxn v1")
def add_v1(stage: Stage) -> Cells:
    return add_cells(stage, 1, ("Ongoing",))


@scene("AddPartitionsToTxn v3")
def add_v3(stage: Stage) -> Cells:
    return add_cells(stage, 3, STATES)


@scene("AddPartitionsToTxn v5")
def add_v5(stage: Stage) -> Cells:
    async def cell(state: str, change: dict[str, Any], verify_only: bool, indexes: list[int], topic: str = "") -> str:
        producer = await stage.in_state(state)
        topics = [{"name": topic or stage.topic, "partitions": indexes}]
        transaction = identified(producer, change) | {"verify_only": verify_only, "topics": topics}
        note, response = await final(
            lambda: stage.ask("AddPartitionsToTxn", 5, transactions=[transaction]), error_codes
        )
        [result] = response.results_by_transaction
        assert result.transactional_id == transaction["transactional_id"]
        return note + results(stage, result.topic_results) + await members(stage, producer)

    async def two() -> str:
        good, fenced = [await stage.in_state("Ongoing") for _ in range(2)]
        topics = [{"name": stage.topic, "partitions": [1]}]
        transactions = [
            identified(good, {}) | {"topics": topics},
            identified(fenced, {"epoch": -1}) | {"topics": topics},
        ]
        response = await stage.ask("AddPartitionsToTxn", 5, transactions=transactions)
        by_name = {
            each.transactional_id: results(stage, each.topic_results) for each in response.results_by_transaction
        }
        return f"{error_name(response.error_code)}: {by_name[good.name]}; {by_name[fenced.name]}"

    return {
        "two transactions, the second is fenced": two(),
        **{f"add, {state}": cell(state, {}, False, [1]) for state in STATES},
        **{f"verify, {state}": cell(state, {}, True, [0]) for state in STATES},
        "verify, partition not in the transaction": cell("Ongoing", {}, True, [1]),
        "verify, one partition in it and one not": cell("Ongoing", {}, True, [0, 1]),
        "verify, unknown topic": cell("Ongoing", {}, True, [0], "missing"),
        "verify, no partition": cell("Ongoing", {}, True, []),
        **{f"verify, {name}": cell("Ongoing", change, True, [0]) for name, change in (EPOCHS | IDS).items()},
    }


def add_offsets_cells(stage: Stage, version: int, states: tuple[str, ...]) -> Cells:
    """Return the cells of AddOffsetsToTxn."""

    async def cell(state: str, change: dict[str, Any], group: str = "group") -> str:
        producer = await stage.in_state(state)
        fields = identified(producer, change) | {"group_id": group}
        note, response = await final(lambda: stage.ask("AddOffsetsToTxn", version, **fields), top)
        return note + error_name(response.error_code) + await after(producer)

    return {
        **{f"{state}, {name}": cell(state, change) for state in states for name, change in EPOCHS.items()},
        **{f"Ongoing, {name}": cell("Ongoing", change) for name, change in IDS.items()},
        "Empty, empty group": cell("Empty", {}, ""),
    }


@scene("AddOffsetsToTxn v1")
def add_offsets_v1(stage: Stage) -> Cells:
    return add_offsets_cells(stage, 1, ("Ongoing",))


@scene("AddOffsetsToTxn v4")
def add_offsets_v4(stage: Stage) -> Cells:
    return add_offsets_cells(stage, 4, STATES)
