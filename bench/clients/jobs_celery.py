"""The same as `jobs_redbroker.py` with Celery.

Jobs are acknowledged after they have run, as with RedBroker, and have no results.
"""

from __future__ import annotations

import json
import os
import sys
import time

from celery import Celery

about = json.loads(sys.argv[1])
app = Celery("jobs", broker=about["storage"].replace("unix://", "redis+socket://"))
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_hijack_root_logger=False)
delays = -1


@app.task
def handle(sent_ns: int) -> None:
    global delays
    if delays < 0:
        delays = os.open(about["file"], os.O_WRONLY | os.O_APPEND)
    os.write(delays, (time.time_ns() - sent_ns).to_bytes(8, "little", signed=True))


def send(count: int, rate: int) -> None:
    due_s = time.perf_counter()
    for _ in range(count):
        handle.delay(time.time_ns())
        if rate:
            due_s += 1 / rate
            time.sleep(max(0.0, due_s - time.perf_counter()))


if __name__ == "__main__":
    if about["what"] == "send":
        send(about["count"], about["rate"])
    else:
        options = ["--loglevel=ERROR", "--pool=prefork", f"--concurrency={about['concurrency']}"]
        app.worker_main(["worker", "--without-gossip", "--without-mingle", "--without-heartbeat", *options])
