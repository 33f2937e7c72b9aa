"""The limit of open files leaves room for Redis. It is tested in processes of its own: it would affect all tests."""

import pytest

from tests.support.programs import run_program

pytestmark = pytest.mark.slow


PROGRAM = """
from resource import RLIMIT_NOFILE, getrlimit, setrlimit
from redbroker.broker.connections.open_files import raise_open_files_limit
setrlimit(RLIMIT_NOFILE, ({soft}, {hard}))
print(raise_open_files_limit(), getrlimit(RLIMIT_NOFILE)[0])
"""


@pytest.mark.parametrize(("soft", "hard", "clients"), [(100, 1_128, 1_000), (1_128, 1_128, 1_000), (50, 50, 25)])
def test_a_worker_uses_the_whole_limit(soft: int, hard: int, clients: int) -> None:
    assert run_program(PROGRAM.format(soft=soft, hard=hard)).split() == [str(clients), str(hard)]
