"""How commands run in the process of the tests."""

import gc
import weakref

from tests.support.command import command
from tests.support.servers import Server


def test_a_command_does_not_keep_the_clients_of_a_test_alive(valkey: Server) -> None:
    """The producers of confluent-kafka connect until they are collected."""

    class Client:
        def __init__(self) -> None:
            self.itself = self

    client = Client()
    alive = weakref.ref(client)
    assert command("topic", "list", "--storage", valkey.url).code == 0
    del client
    gc.collect()
    assert alive() is None
