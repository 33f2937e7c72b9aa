"""The hash slot of a key, compared with Redis."""

import pytest

from redbroker.engine.slots import key_slot
from tests.support.clusters import Cluster

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("key", [b"foo", b"", b"rb:{orders:0}:log", b"{}whole", b"{a}{b}", b"x{", b"}{y}", b"{{z}}"])
def test_the_slot_of_a_key_is_the_same_as_in_redis(cluster: Cluster, key: bytes) -> None:
    assert key_slot(key) == cluster.nodes[0].command("CLUSTER", "KEYSLOT", key)
