"""New voters for a Redis Cluster that had others: its copy lists reject orders with an older epoch."""

import asyncio

import pytest

from redbroker.engine.keys import copies_key
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.creation import create
from redbroker.settings.config import Settings
from tests.support.clusters import a_cluster
from tests.support.quorum import Voter
from tests.support.servers import wait_until

pytestmark = pytest.mark.slow


def test_new_voters_lead_a_redis_cluster_that_had_others() -> None:
    voter = Voter()
    settings = Settings(storage_url=f"redis+voters://{voter.address}")
    try:
        voter.start()
        with a_cluster(1, 0) as cluster:
            (master,) = cluster.nodes
            key = copies_key(0)
            master.command("HSET", key, "epoch", 7, "term", 5, "step", 1, "rid", "x", "required", "")
            with pytest.raises(StorageError, match="--new-voters"):
                asyncio.run(create(settings, [[master.address]], 1))
            asyncio.run(create(settings, [[master.address]], 1, new_voters=True))
            wait_until(lambda: master.command("HGET", key, "epoch") == b"8", what="the new voters lead")
    finally:
        voter.close()
