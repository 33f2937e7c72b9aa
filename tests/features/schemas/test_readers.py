"""An id that the registry does not know is requested again, but not for each record."""

import itertools

import pytest

from redbroker.features.schemas import readers
from redbroker.features.schemas.readers import ReaderCache
from redbroker.features.schemas.registry import Registry, UnavailableError, get_mock_client
from tests.support.schemas import avro_bytes


async def test_an_unknown_id_can_become_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "UNKNOWN_MAX", 2)
    now_s, client, data = 0.0, get_mock_client(), b"\0\0\0\0\1rest"
    found = ReaderCache(Registry("mock://", 30, client), lambda written: bytes, lambda: now_s)
    assert not await found.load(data)
    avro_bytes(client, {"id": 1, "cents": 5})
    assert not found.needs_loading(data)
    now_s += readers.UNKNOWN_RETRY_S + 1
    assert found.needs_loading(data)
    assert await found.load(data)
    assert found.read(data) == b"rest"
    others = [id.to_bytes(5) for id in (7, 8, 9)]
    for each in others:
        await found.load(each)
    assert [found.needs_loading(each) for each in (data, *others)] == [False, True, False, False]


async def test_an_unknown_id_is_waited_for_once_and_not_after_several_wrong_ones() -> None:
    now_s = 0.0
    found = ReaderCache(Registry("mock://", 30, get_mock_client()), lambda written: bytes, lambda: now_s, lag_s=10)
    for id in range(1, 1 + readers.RECENT_IDS):
        for _ in range(2):
            with pytest.raises(UnavailableError, match=f"does not know the id {id} yet"):
                await found.load(id.to_bytes(5))
            now_s += 6
        assert [await found.load(id.to_bytes(5)) for _ in range(2)] == [False, False]
    assert not await found.load((8).to_bytes(5))
    now_s += readers.RECENT_S
    with pytest.raises(UnavailableError):
        await found.load((9).to_bytes(5))


async def test_no_id_is_wrong_while_the_registry_lacks_those_that_it_had() -> None:
    registry = Registry("mock://", 30, client := get_mock_client())
    found = ReaderCache(registry, lambda written: bytes, itertools.count(step=60).__next__, lag_s=10)
    assert await found.load(avro_bytes(client, {"id": 1, "cents": 5}))
    registry.mock = get_mock_client()
    for why in ("does not know the id 7 yet", *["has lost schemas that it had"] * 2):
        with pytest.raises(UnavailableError, match=why):
            await found.load((7).to_bytes(5))
    registry.mock = client
    assert not await found.load((7).to_bytes(5))
