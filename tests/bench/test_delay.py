"""The proxy of the benchmarks delays bytes as a network does."""

import os
import socket
import time

import pytest
import redis

from bench.delay import HELD_BYTES_MAX
from bench.distance import far_valkey, port_of

pytestmark = pytest.mark.slow


def test_the_delays_of_requests_overlap_and_the_end_of_a_connection_follows_its_bytes() -> None:
    with far_valkey(0.1) as far, socket.create_connection(("127.0.0.1", port_of(far.storage_url)), 30) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        for _ in range(50):
            connection.sendall(b"PING\r\n")
            time.sleep(0.001)
        began = time.perf_counter()
        connection.sendall(b"QUIT\r\n")
        with connection.makefile("rb") as replies:
            assert replies.read() == b"+PONG\r\n" * 50 + b"+OK\r\n"
        assert 0.2 <= time.perf_counter() - began < 4


def test_more_bytes_than_it_may_hold_arrive_unchanged() -> None:
    data = os.urandom(3 * HELD_BYTES_MAX)
    with far_valkey(0.02) as far, redis.Redis.from_url(far.storage_url, socket_timeout=30) as client:
        assert client.echo(data) == data
