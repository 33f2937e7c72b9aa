"""Quotas are found in Kafka's order, and are valid for the same values as in Apache Kafka 4.4."""

from itertools import product

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode
from redbroker.security.quotas import (
    CONNECTIONS,
    CONSUMER_BYTES,
    MUTATIONS,
    PRODUCER_BYTES,
    REQUEST_TIME,
    Limit,
    QuotaEntity,
    QuotaTable,
    build_entity,
    check_quota,
    get_entity_names,
)
from tests.support.errors import raises_code
from tests.support.repetitions import quick_examples

ORDER = [
    QuotaEntity("alice", "etl"),
    QuotaEntity("alice", ""),
    QuotaEntity("alice"),
    QuotaEntity("", "etl"),
    QuotaEntity("", ""),
    QuotaEntity(""),
    QuotaEntity(None, "etl"),
    QuotaEntity(None, ""),
]
"""The quotas that can apply to user alice with client id etl, the most specific first."""
SHARED_BY = {(True, True): QuotaEntity("alice", "etl"), (True, False): QuotaEntity("alice")}
OTHERS = [QuotaEntity("bob", "etl"), QuotaEntity("bob"), QuotaEntity(None, "web"), QuotaEntity(ip="127.0.0.1")]


@given(st.sets(st.sampled_from(ORDER)), st.sets(st.sampled_from(OTHERS)))
def test_the_most_specific_quota_applies(relevant: set[QuotaEntity], others: set[QuotaEntity]) -> None:
    quotas = {entity: {PRODUCER_BYTES: 1.0 + ORDER.index(entity)} for entity in relevant}
    quotas |= {entity: {PRODUCER_BYTES: 99.0} for entity in others}
    quotas[QuotaEntity("alice", "etl")] = {**quotas.get(ORDER[0], {}), CONSUMER_BYTES: 50.0}
    first = next((entity for entity in ORDER if entity in relevant), None)
    expected = None
    if first is not None:
        named = first.user is not None, first.client_id is not None
        expected = Limit(SHARED_BY.get(named, QuotaEntity(None, "etl")), 1.0 + ORDER.index(first))
    assert QuotaTable(quotas).find_limit(PRODUCER_BYTES, "alice", "etl") == expected


def test_a_default_applies_to_each_name_separately() -> None:
    table = QuotaTable({QuotaEntity(""): {PRODUCER_BYTES: 5.0}, QuotaEntity(ip=""): {CONNECTIONS: 7.0}})
    assert table.find_limit(PRODUCER_BYTES, "alice", "x") == Limit(QuotaEntity("alice"), 5.0)
    assert table.find_limit(PRODUCER_BYTES, "bob", "x") == Limit(QuotaEntity("bob"), 5.0)
    assert table.find_connection_limit("::1") == Limit(QuotaEntity(ip="::1"), 7.0)
    assert table.keys == {PRODUCER_BYTES, CONNECTIONS}


names = st.none() | st.text()


@quick_examples(20)
@given(names, names, names)
def test_an_entity_survives_storage(user: str | None, client_id: str | None, ip: str | None) -> None:
    entity = QuotaEntity(user, client_id, ip)
    assert QuotaEntity.unpack(entity.pack().encode()) == entity


@pytest.mark.parametrize("user, client_id", list(product((None, "", "alice"), repeat=2))[1:])
def test_kafkas_names_have_null_for_defaults(user: str | None, client_id: str | None) -> None:
    entity = QuotaEntity(user, client_id)
    assert build_entity(get_entity_names(entity)) == entity
    assert get_entity_names(QuotaEntity(user="", client_id="etl")) == {"user": None, "client-id": "etl"}
    assert str(QuotaEntity(user="", client_id="etl")) == "user=* client-id=etl"


def test_an_address_has_one_spelling() -> None:
    assert build_entity({"ip": "0:0:0:0:0:0:0:1"}) == QuotaEntity(ip="::1")


@pytest.mark.parametrize(
    "entity",
    [{}, {"host": "x"}, {"user": ""}, {"user": "x", "ip": "127.0.0.1"}, {"ip": "1.2.3.400"}, {"client-id": "x" * 256}],
)
def test_invalid_entities_are_rejected(entity: dict[str, str | None]) -> None:
    with raises_code(ErrorCode.INVALID_REQUEST):
        build_entity(entity)


USER = QuotaEntity("alice")
ADDRESS = QuotaEntity(ip="127.0.0.1")


def test_valid_quotas() -> None:
    for key, value in ((PRODUCER_BYTES, 1.0), (CONSUMER_BYTES, 1e12), (REQUEST_TIME, 0.5), (MUTATIONS, 0.1)):
        check_quota(USER, key, value)
    check_quota(ADDRESS, CONNECTIONS, 3.0)


@pytest.mark.parametrize(
    "entity, key, value",
    [
        (USER, "speed", 1.0),
        (USER, CONNECTIONS, 1.0),
        (ADDRESS, PRODUCER_BYTES, 1.0),
        (USER, PRODUCER_BYTES, 0.0),
        (USER, PRODUCER_BYTES, -1.0),
        (USER, PRODUCER_BYTES, 1.5),
        (USER, PRODUCER_BYTES, 1e300),
        (USER, REQUEST_TIME, 0.0),
        (USER, REQUEST_TIME, float("nan")),
        (USER, MUTATIONS, float("inf")),
    ],
)
def test_invalid_quotas_are_rejected(entity: QuotaEntity, key: str, value: float) -> None:
    with raises_code(ErrorCode.INVALID_REQUEST):
        check_quota(entity, key, value)
