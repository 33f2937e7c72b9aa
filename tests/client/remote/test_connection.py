"""A worker's version is checked when a connection opens."""

from collections.abc import Callable, Iterator

import pytest

from redbroker import Consumer, Producer, RedBroker
from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.broker.api_index import INDEX
from redbroker.client.remote.channel import OWN_KEYS, Channel
from tests.support.command import failure
from tests.support.servers import Server
from tests.support.worker_process import WorkerProcess

KAFKA_KEYS = [key for key in INDEX if key < OWN_KEYS]
TOO_OLD_KEYS = [*KAFKA_KEYS, *range(21_058, 21_072)]
"""What the release before the oldest supported one advertises."""
OLDEST_KEYS = [*KAFKA_KEYS, *range(21_058, 21_077)]
"""What 0.12.0 advertises."""
REFUSAL = r"is older than RedBroker 0\.12, so this process cannot use it\. Fix: update the workers to 0\.12 first\."

type Advertise = Callable[[list[int]], list[Channel]]


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with Server() as storage, WorkerProcess(storage.url) as worker:
        yield f"127.0.0.1:{worker.wait_ready()}"


@pytest.fixture
def advertise(monkeypatch: pytest.MonkeyPatch) -> Advertise:
    """Let the worker seem to have these API keys. The function returns a list that gets each new connection."""
    load_api_versions = Channel.load_api_versions

    def advertise_keys(keys: list[int]) -> list[Channel]:
        channels = []

        async def load_other_keys(channel: Channel, version: str) -> None:
            await load_api_versions(channel, version)
            channel.versions = {key: channel.versions.get(key, 0) for key in keys}
            channels.append(channel)

        monkeypatch.setattr(Channel, "load_api_versions", load_other_keys)
        return channels

    return advertise_keys


@pytest.mark.parametrize("client", [Producer, RedBroker, lambda storage: Consumer("orders", storage=storage)])
async def test_a_client_refuses_an_outdated_worker_at_its_first_attempt(
    address: str, advertise: Advertise, client: type[Producer]
) -> None:
    channels = advertise(TOO_OLD_KEYS)
    with pytest.raises(KafkaError, match=f"The worker at {address} {REFUSAL}") as refusal:
        async with client(storage=f"kafka://{address}"):
            pass
    assert refusal.value.code is ErrorCode.UNSUPPORTED_VERSION
    [channel] = channels
    assert channel.failure is not None  # it is closed


def test_a_command_refuses_an_outdated_worker_at_its_first_attempt(address: str, advertise: Advertise) -> None:
    channels = advertise(TOO_OLD_KEYS)
    error = failure(1, "--bootstrap-server", f"plaintext://{address}", "topic", "list")
    assert "Fix: update the workers to 0.12 first." in error
    assert len(channels) == 1


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys", [OLDEST_KEYS, [*OLDEST_KEYS, 21_500], KAFKA_KEYS], ids=["oldest worker", "later worker", "Apache Kafka"]
)
async def test_all_other_brokers_are_accepted(address: str, advertise: Advertise, keys: list[int]) -> None:
    advertise(keys)
    async with Producer(f"kafka://{address}") as producer:
        sent = await producer.send("orders", b"tea")
    assert sent.offset >= 0
