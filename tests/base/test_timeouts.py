"""A timeout raises TimeoutError, also in a task that was cancelled, on every version of Python."""

import asyncio
import contextlib
import subprocess
import sys
import sysconfig

import pytest

from redbroker.base.timeouts import timeout

pytestmark = pytest.mark.slow


DEBIAN = "/usr/bin/python3"


async def in_cancelled_task(seconds: float) -> str:
    """Return the name of the error that ends a wait of 50 ms. The task was cancelled before."""

    async def work() -> str:
        try:
            await asyncio.sleep(60)
        except asyncio.CancelledError:
            try:
                async with timeout(5), timeout(seconds):
                    await asyncio.sleep(0.05)
            except BaseException as error:
                return type(error).__name__
        return "none"

    task = asyncio.create_task(work())
    await asyncio.sleep(0)
    task.cancel()
    return await task


async def cancelled_inside() -> str:
    """Return the name of the error if the task is cancelled during the wait."""

    async def work() -> None:
        async with timeout(5):
            await asyncio.sleep(60)

    task = asyncio.create_task(work())
    await asyncio.sleep(0)
    task.cancel()
    with contextlib.suppress(asyncio.CancelledError):
        await task
    return "CancelledError" if task.cancelled() else "none"


def errors() -> list[str]:
    """Return the names of the errors in all cases."""

    async def run() -> list[str]:
        return [await in_cancelled_task(0.01), await in_cancelled_task(1), await cancelled_inside()]

    return asyncio.run(run())


EXPECTED = ["TimeoutError", "none", "CancelledError"]


def test_a_timeout_in_a_cancelled_task() -> None:
    assert errors() == EXPECTED


def test_a_timeout_in_a_cancelled_task_on_debian() -> None:
    """Debian 12 has Python 3.11.2, where `asyncio.timeout` raises CancelledError."""
    packages = sysconfig.get_path("purelib")
    program = f"import sys; sys.path += ['.', {packages!r}]; import tests.base.test_timeouts as t; print(t.errors())"
    version = subprocess.getoutput(f"{DEBIAN} -V")
    if version.split(".")[:2] != ["Python 3", str(sys.version_info.minor)]:
        pytest.skip(f"{DEBIAN} cannot use these packages")
    done = subprocess.run([DEBIAN, "-c", program], capture_output=True, text=True, check=False)
    assert done.stdout.strip() == str(EXPECTED), done.stderr
