"""UpdateFeatures succeeds only for the levels that ApiVersions has. See also test_admin_like_kafka.py."""

from typing import Any

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.broker.api import api_versions
from redbroker.broker.api.update_features import API, SAFE_DOWNGRADE, UNSAFE_DOWNGRADE, UPGRADE
from tests.support.worker import DirectWorker


async def update(worker: DirectWorker, name: str, level: int, kind: int = UPGRADE) -> Any:
    wanted = API.request.struct("feature_updates")(feature=name, max_version_level=level, upgrade_type=kind)
    return await worker.send(API, 2, feature_updates=[wanted])


async def check_that_only_finalized_levels_are_accepted(worker: DirectWorker) -> dict[str, int]:
    """Return the finalized levels."""
    response = await worker.send(api_versions.API, 4, client_software_name="a", client_software_version="1")
    finalized = {each.name: each.max_version_level for each in response.finalized_features}
    for feature in response.supported_features:
        for level in range(feature.max_version + 2):
            expected = ErrorCode.NONE if level == finalized.get(feature.name, 0) else ErrorCode.INVALID_UPDATE_VERSION
            for kind in (UPGRADE, SAFE_DOWNGRADE, UNSAFE_DOWNGRADE):
                assert (await update(worker, feature.name, level, kind)).error_code == expected, (feature, level, kind)
    return finalized


async def test_only_the_finalized_level_is_accepted(worker: DirectWorker) -> None:
    assert (await check_that_only_finalized_levels_are_accepted(worker))["transaction.version"] == 2
    assert "The level stays 2" in (await update(worker, "transaction.version", 1, SAFE_DOWNGRADE)).error_message
    assert "The level stays 33" in (await update(worker, "metadata.version", 30, SAFE_DOWNGRADE)).error_message
    assert "It has group.version, " in (await update(worker, "kraft.version", 1)).error_message


async def test_an_upgrade_names_the_worker_that_lacks_the_level(
    workers: list[DirectWorker], monkeypatch: pytest.MonkeyPatch
) -> None:
    older = workers[1].engine.workers
    monkeypatch.setattr(older, "_features", lambda: (("group.version", 1), ("share.version", 1)))
    await older.register("127.0.0.1", 19_093)
    await workers[0].engine.workers.refresh()
    levels = await check_that_only_finalized_levels_are_accepted(workers[0])
    assert levels == {"group.version": 1, "share.version": 1, "metadata.version": 33}
    assert "127.0.0.1:19093 does not support it" in (await update(workers[0], "share.version", 2)).error_message
