"""The tests of the app have the fixtures of the clients."""

from tests.client.conftest import connection as connection
