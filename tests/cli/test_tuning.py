"""A worker's interpreter settings. They are tested in a subprocess, because they would affect all other tests."""

from tests.support.programs import run_program

PROGRAM = """
import gc
from redbroker.cli.tuning import tune
tune()
blocks = [bytearray(1 << 20) for _ in range(8)]
del blocks
print(gc.get_threshold()[0], gc.get_freeze_count() > 0)
"""


def test_a_tuned_worker_collects_garbage_less_often() -> None:
    assert run_program(PROGRAM).split() == ["10000", "True"]
