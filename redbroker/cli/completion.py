"""Names of topics, groups, users and others for the Tab key: `redbroker --install-completion` sets it up in a shell.

Any client may choose the name of a group, and a shell evaluates what it completes: names with special characters are
not offered. Completion never starts an embedded storage, asks for a password, or prints an error.
"""

import asyncio
import logging
import re
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

import typer

from redbroker.admin.reports import catalog
from redbroker.cli import login
from redbroker.cli.running import load_cluster_settings
from redbroker.cli.shared import run_with_cluster

if TYPE_CHECKING:
    from redbroker.admin.cluster import Cluster
    from redbroker.settings.config import Settings

SAFE_NAME = re.compile(r"[\w./:@+][\w./:@+-]*")
TIMEOUT_MS = 1_000
NameLoader = Callable[["Cluster"], Awaitable[Iterable[str]]]


def as_completion(load_names: NameLoader) -> Callable[[typer.Context, str], list[str]]:
    """Turn a function that loads names from the cluster into a completion function for typer."""

    def complete(ctx: typer.Context, incomplete: str) -> list[str]:
        return _find_completions(ctx, incomplete, load_names)

    return complete


@as_completion
async def complete_topics(cluster: Cluster) -> Iterable[str]:
    return cluster.get_topics()


@as_completion
async def complete_groups(cluster: Cluster) -> Iterable[str]:
    return [group.name for group in await cluster.list_groups()]


@as_completion
async def complete_queues(cluster: Cluster) -> Iterable[str]:
    from redbroker.features.jobs.admin.queues import list_queue_names

    return await list_queue_names(cluster)


@as_completion
async def complete_applications(cluster: Cluster) -> Iterable[str]:
    return await cluster.list_applications()


@as_completion
async def complete_transactional_ids(cluster: Cluster) -> Iterable[str]:
    transactions = await cluster.load_report(catalog.ALL_TRANSACTIONS)
    return [transaction["transactional_id"] for transaction in transactions]


@as_completion
async def complete_users(cluster: Cluster) -> Iterable[str]:

    return await cluster.security.load_users()


def _find_completions(ctx: typer.Context, incomplete: str, load_names: NameLoader) -> list[str]:
    """Return the sorted names that begin with `incomplete` and are safe in a shell. After any error, return none."""

    async def load_in_time(cluster: Cluster) -> Iterable[str]:
        async with asyncio.timeout(TIMEOUT_MS / 1_000):
            return await load_names(cluster)

    logging.disable()  # log lines would appear in the middle of the command line
    try:
        login.remember(ctx.find_root().params)
        settings = load_cluster_settings(ctx.params.get("storage"), storage_timeout_ms=TIMEOUT_MS)
        if not _can_connect_silently(settings):
            return []
        names = run_with_cluster(settings, load_in_time)
        return sorted(name for name in names if name.startswith(incomplete) and SAFE_NAME.fullmatch(name))
    except Exception:  # a traceback would appear in the middle of the command line
        return []
    finally:
        logging.disable(logging.NOTSET)


def _can_connect_silently(settings: Settings) -> bool:
    """Return False if connecting would ask for a password, or create an embedded storage."""
    from redbroker.engine.storage_url import embedded_directory, is_embedded

    if settings.bootstrap_server is not None:
        needs_password = bool(settings.kafka_username) or settings.kafka_mechanism == "OAUTHBEARER"
        return not needs_password or bool(settings.kafka_password_file)
    if is_embedded(settings.storage_url):
        return embedded_directory(settings.storage_url).exists()
    return True
