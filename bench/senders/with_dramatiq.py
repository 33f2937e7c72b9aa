"""Sends jobs with Dramatiq."""

import sys

import dramatiq
from dramatiq.brokers.redis import RedisBroker
from dramatiq.results import Results
from dramatiq.results.backends import RedisBackend

from bench.senders import serve

broker = RedisBroker(url=sys.argv[1])
broker.add_middleware(Results(backend=RedisBackend(url=sys.argv[1])))


@dramatiq.actor(broker=broker)
def resize(image: int) -> None:
    """A job without a result."""


@dramatiq.actor(broker=broker, store_results=True)
def count_faces(image: int) -> int:
    """A job with a result."""
    return 0


if __name__ == "__main__":
    serve(plain=resize.send, result=count_faces.send)
