"""`redbroker dev --copies 3`: three servers, and voters that select the master, beside the worker."""

import asyncio
import signal
from typing import TYPE_CHECKING

from redbroker.base.logs import configure_logging
from redbroker.cli.serve import serve
from redbroker.engine.storage_url import embedded_directory
from redbroker.features.quorum.local import PASSWORD_SETTINGS, LocalCluster

if TYPE_CHECKING:
    from redbroker.settings.config import Settings


async def serve_cluster(settings: Settings, copies: int) -> None:
    """Run a local cluster: `copies` embedded Redis servers, the voters that select their master, and a worker.

    All of them stop when the worker does, or if anything fails.
    """
    configure_logging(settings.log_format, settings.log_level)
    task = asyncio.current_task()
    assert task is not None
    # During the start, SIGTERM cancels this task. `serve` later replaces this handler by its own.
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    cluster = LocalCluster(embedded_directory(settings.storage_url) / "cluster", copies)
    # The local cluster has its own password, which replaces any login that is configured for another Redis.
    no_login = {"storage_username": None, "credential_provider": None}
    password_files = dict.fromkeys(PASSWORD_SETTINGS, cluster.password_file)
    settings = settings.model_copy(update={"storage_url": cluster.url, **no_login, **password_files})
    async with cluster.running(settings):
        print(format_introduction(cluster), flush=True)
        await serve(settings, dev=True)


def format_introduction(cluster: LocalCluster) -> str:
    """Return the commands to type in a second terminal, to watch the cluster and to kill a copy."""
    kill_commands = "\n".join(f"  kill -9 {copy.pid:<8}  # {copy.name}, {copy.address}" for copy in cluster.copies)
    return f"""\
{len(cluster.copies)} copies of the data and {len(cluster.voters)} voters run. In a second terminal:

  export REDBROKER_STORAGE_URL={cluster.url}
  redbroker cluster status --watch

Kill any copy. The others continue, and it starts again after a few seconds:

{kill_commands}
"""
