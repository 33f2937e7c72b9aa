"""A plugin of pytest that runs the tests of the SDK with Kafka's protocol: `--through worker` or `--through kafka`.

Each `Connection` to the fixture `valkey` then gets the engine of `kafka://`. With `worker`, it has a worker of its own
in the same event loop, without sockets, so that virtual time works. What only tests ask of an engine, they get from the
engine of this worker. With `kafka`, all connect to one Apache Kafka, which is emptied before each test.

`through.toml` lists the tests that cannot run so, with the reasons.
"""

import tomllib
from collections.abc import Iterator
from fnmatch import fnmatchcase
from pathlib import Path

import pytest

FIRST_EPOCH = 1
"""The leader epoch of a new partition."""


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--through", choices=("worker", "kafka"), help="run tests of the SDK with Kafka's protocol")


def pytest_configure(config: pytest.Config) -> None:
    global FIRST_EPOCH
    FIRST_EPOCH = 0 if config.getoption("through") == "kafka" else 1


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if not (way := config.getoption("through")):
        return
    listed = tomllib.loads(Path(__file__).with_suffix(".toml").read_text())
    patterns = [each for part in ("both", way) for some in listed.get(part, {}).values() for each in some]

    def runs(item: pytest.Item) -> bool:
        if way == "kafka" and item.get_closest_marker("virtual_time"):
            return False
        names = item.nodeid.partition("[")[0], item.nodeid.replace("[", " ").removesuffix("]")
        return "valkey" in item.fixturenames and not any(
            fnmatchcase(name, f"*{each}") for name in names for each in patterns
        )

    config.hook.pytest_deselected(items=[each for each in items if not runs(each)])
    items[:] = filter(runs, items)


@pytest.fixture(scope="session")
def open_kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """The address of an Apache Kafka without logins."""
    from tests.support.remote_engines import running_kafka

    with running_kafka(tmp_path_factory.mktemp("kafka")) as address:
        yield address


@pytest.fixture(autouse=True)
def through(request: pytest.FixtureRequest) -> Iterator[None]:
    if not (way := request.config.getoption("through")):
        yield
        return
    from tests.support.remote_engines import redirect

    kafka = request.getfixturevalue("open_kafka") if way == "kafka" else None
    with pytest.MonkeyPatch.context() as patch:
        redirect(patch, request.getfixturevalue("valkey"), kafka)
        yield
