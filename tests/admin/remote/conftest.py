"""One worker with TLS, logins and ACLs for all tests of a file. `alice` and `bob` have a prefix each."""

from collections.abc import Iterator

import pytest

from tests.support.teams import Teams, running_teams


@pytest.fixture(scope="module")
def teams(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Teams]:
    with running_teams(tmp_path_factory.mktemp("teams")) as running:
        yield running
