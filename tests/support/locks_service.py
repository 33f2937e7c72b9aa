"""A service whose jobs note their start, and never end: `python locks_service.py URL FILE LOCK [FLAG]`."""

import logging
import os
import signal
import sys
import time

from redbroker import RedBroker, Retry

url, notes_path, lock, *flags = sys.argv[1:]
logging.basicConfig(level=logging.INFO, format="%(asctime)s %(process)d %(message)s")
app = RedBroker(url)
mixed = app.queue("mixed", drain_s=0.1)
locked = app.queue("locked", lock=lock, drain_s=0.1)
uploads = app.topic("uploads", value=str, partitions=1)


def note(what: str) -> None:
    with open(notes_path, "a") as notes:
        print(what, os.getpid(), time.time(), file=notes)


def work(name: str) -> None:
    note(name)
    time.sleep(600)


@mixed.function
def plain() -> None:
    work("plain")


@mixed.function(max_running=1)
def limited() -> None:
    work("limited")


@mixed.function(key="one", max_running_per_key=1)
def keyed() -> None:
    work("keyed")


@mixed.function(retry=Retry(attempts=1), on_failure=lambda job, arguments, error: note("once"))
def once() -> None:
    work("once")


@locked.function
def explicit() -> None:
    work("explicit")


@locked.function(max_running=1)
def single() -> None:
    work("single")


@uploads.subscribe(group="thumbnails")
def shrink(image: str) -> None:
    time.sleep(0.5)
    note("crash")
    os.kill(os.getpid(), signal.SIGKILL)


if "sends-jobs" in flags:
    for function in (plain, limited, limited, keyed, keyed, once, explicit, single, single):
        function.blocking.send()
elif "sends-upload" in flags:
    uploads.blocking.send("huge")
else:
    try:
        app.run()
    finally:
        if "lives-on" in flags:
            note("stopped")
            time.sleep(600)
