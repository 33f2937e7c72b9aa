"""Names of topics, groups, users and others for the Tab key: `redbroker --install-completion` sets it up in a shell.

Any client may choose the name of a group, and a shell evaluates what it completes: names with special characters are
not offered. Completion never starts an embedded storage and never prints an error.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

import typer

from redbroker.cli.running import settings_for
from redbroker.cli.shared import with_engine
from redbroker.operations.applications import applications_of
from redbroker.timeouts import timeout

if TYPE_CHECKING:
    from redbroker.engine import Engine

SAFE_NAME = re.compile(r"[\w./:@+][\w./:@+-]*")
TIMEOUT_MS = 1_000
Names = Callable[["Engine"], Awaitable[Iterable[str]]]


def completes(names: Names) -> Callable[[typer.Context, str], list[str]]:
    """Make a completion for typer: those of the `names` that begin with the typed text."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        return _found(ctx, incomplete, names)

    return complete


@completes
async def topic_names(engine: Engine) -> Iterable[str]:
    return engine.topics.all()


@completes
async def group_names(engine: Engine) -> Iterable[str]:
    return [each.name for each in await engine.groups.list()]


@completes
async def queue_names(engine: Engine) -> Iterable[str]:
    from redbroker.operations.queues import queue_names

    return await queue_names(engine)


@completes
async def application_ids(engine: Engine) -> Iterable[str]:
    return await applications_of(engine).all()


@completes
async def transactional_ids(engine: Engine) -> Iterable[str]:
    return await engine.transactions.names()


@completes
async def user_names(engine: Engine) -> Iterable[str]:
    from redbroker.security.users import users_of

    await engine.security.load()
    return users_of(engine.security.users)


def _found(ctx: typer.Context, incomplete: str, names: Names) -> list[str]:
    from redbroker.engine.storage_url import embedded_directory, is_embedded

    async def work(engine: Engine) -> Iterable[str]:
        async with timeout(TIMEOUT_MS / 1_000):
            return await names(engine)

    logging.disable()
    try:
        settings = settings_for(ctx.params.get("storage"), storage_timeout_ms=TIMEOUT_MS)
        if is_embedded(settings.storage_url) and not embedded_directory(settings.storage_url).exists():
            return []
        return sorted(
            each for each in with_engine(settings, work) if each.startswith(incomplete) and SAFE_NAME.fullmatch(each)
        )
    except Exception:  # a traceback would appear in the middle of the command line
        return []
    finally:
        logging.disable(logging.NOTSET)
