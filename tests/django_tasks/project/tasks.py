"""The tasks of the project."""

import os
import signal
import threading
import time

from django import tasks

from redbroker import Retry, TryAgain

seen = []
released = threading.Event()


def no_task(*args, **kwargs):
    seen.append("no task")


@tasks.task
def echo(*args, **kwargs):
    seen.extend(args)
    return args, kwargs


@tasks.task(backend="at_once")
async def double(number):
    return 2 * number


@tasks.task
def fail(how):
    if how in ("large", "set"):
        return "x" * 2**20 if how == "large" else {1}
    raise {"exit": SystemExit, "key": KeyError}[how]("no")


@tasks.task
def call_bank():
    if "bank is back" not in seen:
        raise ConnectionError


@tasks.task(takes_context=True)
def second_time(context, dies):
    if context.attempt == 1:
        if dies:
            os.kill(os.getpid(), signal.SIGKILL)
        raise TryAgain("1m")
    return context.task_result.id


@tasks.task
def hang():
    time.sleep(100)


@tasks.task(retry=Retry(attempts=3, backoff_s=10))
def fail_thrice():
    raise KeyError


@tasks.task(timeout_s=0.2)
def hang_in_thread():
    time.sleep(100)


@tasks.task(own_process=True, soft_timeout_s=0.2)
def hang_in_child():
    time.sleep(100)


@tasks.task(rate="1/h", expires="90m", result="3d")
def hourly(number):
    seen.append(number)


@tasks.task(timeout_s=0.2)
def wait_too_long():
    released.wait(60)


@tasks.task(max_running=1)
def wait_alone(number):
    seen.append(number)
    released.wait(60)
