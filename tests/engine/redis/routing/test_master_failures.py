"""Which changes of the masters only a move of slots explains. `tests/system/test_slot_moves.py` has real ones."""

import pytest

from redbroker.engine.redis.routing.master_failures import NEVER_PROMOTED, MasterRun, may_have_failed

FIRST = MasterRun("a", NEVER_PROMOTED)
SECOND = MasterRun("b", "promoted long ago")
NEW = MasterRun("c", NEVER_PROMOTED)
PROMOTED = MasterRun("d", "promoted")


@pytest.mark.parametrize("masters", [{FIRST, SECOND}, {SECOND}, {FIRST, SECOND, NEW}])
def test_a_cluster_that_stays_shrinks_or_grows_has_not_failed(masters: set[MasterRun]) -> None:
    assert not may_have_failed({FIRST, SECOND}, masters)


@pytest.mark.parametrize("masters", [{SECOND, NEW}, {SECOND, PROMOTED}, {FIRST, SECOND, PROMOTED}, set()])
def test_a_replaced_promoted_or_unknown_master_may_have_failed(masters: set[MasterRun]) -> None:
    assert may_have_failed({FIRST, SECOND}, masters)
