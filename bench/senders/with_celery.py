"""Sends jobs with Celery."""

import sys

from celery import Celery

from bench.senders import serve

app = Celery("images", broker=sys.argv[1], backend=sys.argv[1])


@app.task(ignore_result=True)
def resize(image: int) -> None:
    """A job without a result."""


@app.task
def count_faces(image: int) -> int:
    """A job with a result."""
    return 0


if __name__ == "__main__":
    serve(plain=resize.delay, result=count_faces.delay)
