"""An id that the registry does not know is requested again, but not for each record."""

from __future__ import annotations

import pytest

from redbroker.schemas import readers
from redbroker.schemas.readers import Readers
from redbroker.schemas.registry import Registry, mock_client
from tests.support.schemas import avro_bytes


async def test_an_unknown_id_can_become_known(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(readers, "UNKNOWN_MAX", 2)
    now_s, client, data = 0.0, mock_client(), b"\0\0\0\0\1rest"
    found = Readers(Registry("mock://", 30, client), lambda written: bytes, lambda: now_s)
    assert not await found.load(data)
    avro_bytes(client, {"id": 1, "cents": 5})
    assert not found.is_missing(data)
    now_s += readers.UNKNOWN_S + 1
    assert found.is_missing(data)
    assert await found.load(data)
    assert found.read(data) == b"rest"
    others = [id.to_bytes(5) for id in (7, 8, 9)]
    for each in others:
        await found.load(each)
    assert [found.is_missing(each) for each in (data, *others)] == [False, True, False, False]
