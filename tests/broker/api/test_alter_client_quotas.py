"""AlterClientQuotas changes quotas, with the results of Apache Kafka 4.4."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import describe_client_quotas
from redbroker.broker.api.alter_client_quotas import API
from redbroker.security.quotas import CONNECTIONS, CONSUMER_BYTES, PRODUCER_BYTES, QuotaEntity, unpack_quotas
from tests.support.worker import DirectWorker

pytestmark = pytest.mark.slow


Entry, Entity, Op = (API.request.struct(f"entries{name}") for name in ("", ".entity", ".ops"))
ALICE = {"user": "alice"}
SET = (PRODUCER_BYTES, 1000.0, False)


def entry(names: dict[str, str | None], *ops: tuple[str, float, bool]) -> Any:
    return Entry([Entity(kind, name) for kind, name in names.items()], [Op(*op) for op in ops])


async def alter(worker: DirectWorker, *entries: Any, version: int = 1, validate_only: bool = False) -> list[str]:
    response = await worker.send(API, version, entries=list(entries), validate_only=validate_only)
    return [ErrorCode(each.error_code).name for each in response.entries]


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_quotas_are_set_and_removed(worker: DirectWorker, version: int) -> None:
    both = {"client-id": None, "user": "alice"}
    assert await alter(worker, entry(ALICE, SET, (CONSUMER_BYTES, 5.0, False)), entry(both, SET), version=version) == [
        "NONE",
        "NONE",
    ]
    stored = unpack_quotas(worker.engine.security.quotas)
    assert stored == {
        QuotaEntity("alice"): {PRODUCER_BYTES: 1000.0, CONSUMER_BYTES: 5.0},
        QuotaEntity("alice", ""): {PRODUCER_BYTES: 1000.0},
    }
    assert await alter(worker, entry(ALICE, (PRODUCER_BYTES, 0.0, True)), entry(both, (PRODUCER_BYTES, 0.0, True)))
    assert unpack_quotas(worker.engine.security.quotas) == {QuotaEntity("alice"): {CONSUMER_BYTES: 5.0}}


async def test_responses_have_names_and_quotas_in_the_order_of_kafka(worker: DirectWorker) -> None:
    keys = [PRODUCER_BYTES, CONSUMER_BYTES, "controller_mutation_rate", "request_percentage"]
    good = entry({"user": "alice", "client-id": "etl"}, *((key, 5.0, False) for key in reversed(keys)))
    bad = entry({"ip": "127.0.0.1", "host": "a", "user": "alice", "client-id": "etl"}, SET)
    altered = (await worker.send(API, 1, entries=[good, bad])).entries
    [described] = (await worker.send(describe_client_quotas.API, 1, components=[])).entries
    assert [[part.entity_type for part in each.entity] for each in (described, *altered)] == [
        ["client-id", "user"],
        ["client-id", "user"],
        ["client-id", "user", "ip", "host"],
    ]
    assert [each.key for each in described.values] == keys


async def test_an_entity_with_an_error_is_not_changed_and_the_others_are(worker: DirectWorker) -> None:
    bad = entry({"user": "bob"}, SET, ("speed", 1.0, False))
    assert await alter(worker, bad, entry(ALICE, SET)) == ["INVALID_REQUEST", "NONE"]
    assert unpack_quotas(worker.engine.security.quotas) == {QuotaEntity("alice"): {PRODUCER_BYTES: 1000.0}}


@pytest.mark.parametrize(
    "invalid",
    [
        entry({}, SET),
        entry({"user": ""}, SET),
        entry({"host": "x"}, SET),
        entry({"ip": "127.0.0.1"}, SET),
        entry({"ip": "127.0.0.1", "user": "x"}, (CONNECTIONS, 1.0, False)),
        entry(ALICE, (PRODUCER_BYTES, 0.0, False)),
        entry(ALICE, SET, SET),
    ],
)
async def test_invalid_entries(worker: DirectWorker, invalid: Any) -> None:
    assert await alter(worker, invalid) == ["INVALID_REQUEST"]
    assert not unpack_quotas(worker.engine.security.quotas)


async def test_the_first_entry_of_an_entity_is_applied(worker: DirectWorker) -> None:
    assert await alter(worker, entry(ALICE, SET), entry(ALICE, (PRODUCER_BYTES, 5.0, False))) == ["INVALID_REQUEST"]
    assert unpack_quotas(worker.engine.security.quotas) == {QuotaEntity("alice"): {PRODUCER_BYTES: 1000.0}}


async def test_validate_only_and_the_removal_of_nothing_change_nothing(worker: DirectWorker) -> None:
    assert await alter(worker, entry(ALICE, SET), validate_only=True) == ["NONE"]
    assert await alter(worker, entry(ALICE, ("speed", 0.0, True))) == ["NONE"]
    assert not unpack_quotas(worker.engine.security.quotas)


async def test_three_quotas_have_another_order_in_kafka(worker: DirectWorker) -> None:
    keys = [CONSUMER_BYTES, "request_percentage", PRODUCER_BYTES]
    await alter(worker, entry(ALICE, *((key, 5.0, False) for key in sorted(keys))))
    [described] = (await worker.send(describe_client_quotas.API, 1, components=[])).entries
    assert [each.key for each in described.values] == keys
