"""Sends jobs with `blocking.send`."""

import sys

from bench.senders import serve
from redbroker import RedBroker

app = RedBroker(sys.argv[1])
images = app.queue("images")


@images.function
def resize(image: int) -> None:
    """A job without a result."""


@images.function(result=True)
def count_faces(image: int) -> int:
    """A job with a result."""
    return 0


if __name__ == "__main__":
    serve(plain=resize.blocking.send, result=count_faces.blocking.send)
