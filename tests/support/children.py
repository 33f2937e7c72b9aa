"""Child processes for tests of `own_process`, and what /proc shows of them."""

import contextlib
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

from redbroker.features.jobs.app.processes.child_loop import Around
from redbroker.features.jobs.app.processes.pool import Processes
from redbroker.features.jobs.app.processes.template import Template


class Children:
    """A template and its pool."""

    def __init__(self, template: Template, most: int) -> None:
        self.template = template
        self.pool = Processes(template, most)

    async def run(self, function: Callable[..., Any], *args: Any, **options: Any) -> Any:
        async with self.pool.child() as child:
            return await child.run(function, *args, **options)


@contextlib.asynccontextmanager
async def children(
    *functions: Callable[..., Any], most: int = 4, around: Around = contextlib.nullcontext
) -> AsyncIterator[Children]:
    started = Children(Template(functions, around), most)
    try:
        yield started
    finally:
        await started.pool.close()
        await started.template.close()


def exists(pid: int) -> bool:
    """Whether a process runs, or is a zombie."""
    return Path(f"/proc/{pid}").exists()


def runs(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] not in "ZX"
    except OSError:
        return False
