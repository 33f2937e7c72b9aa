"""DescribeClientQuotas returns the quotas that match a filter, as Apache Kafka 4.4 does."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api.describe_client_quotas import ANY, API, DEFAULT, EXACT
from redbroker.security.quotas import CONNECTIONS, PRODUCER_BYTES, QuotaEntity, get_entity_names, pack_quotas
from tests.support.worker import DirectWorker

Component = API.request.struct("components")
ALICE = QuotaEntity("alice")
EACH_USER = QuotaEntity("")
ALICE_ETL = QuotaEntity("alice", "etl")
ALICE_EACH = QuotaEntity("alice", "")
ETL = QuotaEntity(None, "etl")
ADDRESS = QuotaEntity(ip="127.0.0.1")
ALL = {ALICE, EACH_USER, ALICE_ETL, ALICE_EACH, ETL, ADDRESS}


async def describe(worker: DirectWorker, *components: tuple[str, int, str | None], **more: Any) -> Any:
    version = more.pop("version", 1)
    return await worker.send(API, version, components=[Component(*each) for each in components], **more)


@pytest.mark.parametrize("version", range(API.low, API.high + 1))
async def test_filters(worker: DirectWorker, version: int) -> None:
    values = {entity: CONNECTIONS if entity.ip else PRODUCER_BYTES for entity in ALL}
    await worker.engine.security.change(quotas=pack_quotas(dict.fromkeys(values.items(), 5.0)))

    async def found(*components: tuple[str, int, str | None], strict: bool = False) -> set[QuotaEntity]:
        response = await describe(worker, *components, strict=strict, version=version)
        assert response.error_code == ErrorCode.NONE
        assert {each.value for entry in response.entries for each in entry.values} <= {5.0}
        by_names = {frozenset(get_entity_names(entity).items()): entity for entity in ALL}
        return {by_names[frozenset((e.entity_type, e.entity_name) for e in entry.entity)] for entry in response.entries}

    assert await found() == ALL
    assert await found(strict=True) == set()
    assert await found(("user", EXACT, "alice")) == {ALICE, ALICE_ETL, ALICE_EACH}
    assert await found(("user", EXACT, "alice"), strict=True) == {ALICE}
    assert await found(("user", DEFAULT, None)) == {EACH_USER}
    assert await found(("user", ANY, None), strict=True) == {ALICE, EACH_USER}
    assert await found(("user", ANY, None), ("client-id", EXACT, "etl")) == {ALICE_ETL}
    assert await found(("client-id", ANY, None)) == {ETL, ALICE_ETL, ALICE_EACH}
    assert await found(("ip", ANY, None)) == {ADDRESS}
    assert await found(("user", EXACT, "")) == set()


@pytest.mark.parametrize(
    "components, code",
    [
        ([("host", ANY, None)], ErrorCode.UNSUPPORTED_VERSION),
        ([("", ANY, None)], ErrorCode.INVALID_REQUEST),
        ([("user", 3, None)], ErrorCode.INVALID_REQUEST),
        ([("user", EXACT, None)], ErrorCode.INVALID_REQUEST),
        ([("user", DEFAULT, "x")], ErrorCode.INVALID_REQUEST),
        ([("user", ANY, "x")], ErrorCode.INVALID_REQUEST),
        ([("user", ANY, None), ("user", EXACT, "x")], ErrorCode.INVALID_REQUEST),
        ([("user", ANY, None), ("ip", ANY, None)], ErrorCode.INVALID_REQUEST),
    ],
)
async def test_invalid_filters(worker: DirectWorker, components: Any, code: ErrorCode) -> None:
    response = await describe(worker, *components)
    assert (response.error_code, response.entries) == (code, None)
