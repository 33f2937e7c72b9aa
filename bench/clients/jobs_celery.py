"""The same as `jobs_redbroker.py` with Celery.

Jobs are acknowledged after they have run, as with RedBroker, and store a result only if the sender waits for it.
"""

import json
import os
import sys
import time
from array import array
from pathlib import Path

from celery import Celery

about = json.loads(sys.argv[1])
app = Celery("jobs", broker=about["storage"].replace("unix://", "redis+socket://"))
app.conf.update(task_acks_late=True, task_ignore_result=True, worker_hijack_root_logger=False)
if about["results"]:
    app.conf.result_backend = about["storage"]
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


@app.task(ignore_result=False)
def with_result(sent_ns: int) -> None:
    handle.run(sent_ns)


def wait_for_results(count: int, file: str) -> None:
    waits = array("q")
    for _ in range(count):
        time.sleep(0.01)
        sent_ns = time.time_ns()
        sent = with_result.delay(sent_ns)
        sent.get(timeout=10)
        waits.append(time.time_ns() - sent_ns)
        del sent  # it unsubscribes
    Path(file).write_bytes(waits)


if __name__ == "__main__":
    if about["what"] == "send":
        send(about["count"], about["rate"])
        if "waits" in about:
            wait_for_results(about["results"], about["waits"])
    else:
        options = ["--loglevel=ERROR", "--pool=prefork", f"--concurrency={about['concurrency']}"]
        app.worker_main(["worker", "--without-gossip", "--without-mingle", "--without-heartbeat", *options])
