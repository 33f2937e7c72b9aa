"""Names of topics, groups, users and others for the Tab key: `redbroker --install-completion` sets it up in a shell.

Any client may choose the name of a group, and a shell evaluates what it completes: names with special characters are
not offered. Completion never starts an embedded storage, asks for a password, or prints an error.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

import typer

from redbroker.admin.reports import catalog
from redbroker.base.timeouts import timeout
from redbroker.cli import login
from redbroker.cli.running import cluster_settings
from redbroker.cli.shared import with_cluster

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster

SAFE_NAME = re.compile(r"[\w./:@+][\w./:@+-]*")
TIMEOUT_MS = 1_000
Names = Callable[["Cluster"], Awaitable[Iterable[str]]]


def completes(names: Names) -> Callable[[typer.Context, str], list[str]]:
    """Make a completion for typer: those of the `names` that begin with the typed text."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        return _found(ctx, incomplete, names)

    return complete


@completes
async def topic_names(cluster: Cluster) -> Iterable[str]:
    return cluster.topics()


@completes
async def group_names(cluster: Cluster) -> Iterable[str]:
    return [each.name for each in await cluster.groups()]


@completes
async def queue_names(cluster: Cluster) -> Iterable[str]:
    from redbroker.admin.queues import list_queue_names

    return await list_queue_names(cluster)


@completes
async def application_ids(cluster: Cluster) -> Iterable[str]:
    return await cluster.list_applications()


@completes
async def transactional_ids(cluster: Cluster) -> Iterable[str]:
    return [each["transactional_id"] for each in await cluster.load_report(catalog.ALL_TRANSACTIONS)]


@completes
async def user_names(cluster: Cluster) -> Iterable[str]:

    return await cluster.security.load_users()


def _found(ctx: typer.Context, incomplete: str, names: Names) -> list[str]:
    from redbroker.engine.storage_url import embedded_directory, is_embedded

    async def work(cluster: Cluster) -> Iterable[str]:
        async with timeout(TIMEOUT_MS / 1_000):
            return await names(cluster)

    logging.disable()
    try:
        login.remember(ctx.find_root().params)
        settings = cluster_settings(ctx.params.get("storage"), storage_timeout_ms=TIMEOUT_MS)
        if settings.bootstrap_server is not None:
            if not settings.kafka_password_file and (
                settings.kafka_username or settings.kafka_mechanism == "OAUTHBEARER"
            ):
                return []
        elif is_embedded(settings.storage_url) and not embedded_directory(settings.storage_url).exists():
            return []
        return sorted(
            each for each in with_cluster(settings, work) if each.startswith(incomplete) and SAFE_NAME.fullmatch(each)
        )
    except Exception:  # a traceback would appear in the middle of the command line
        return []
    finally:
        logging.disable(logging.NOTSET)
