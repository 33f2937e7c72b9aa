"""`redbroker dev`: a worker with an embedded server, whose data is kept between runs.

With `--copies 3`, it is a whole cluster: three servers, and voters that select the master. One can kill servers and
watch how the others continue.
"""

from pathlib import Path
from typing import Annotated

import typer

from redbroker.base.command_lines import format_command
from redbroker.base.errors import UsageError
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.worker import AdvertiseOption, HostOption, HttpPortOption, PortOption

TIER_INTERVAL_MS = 10_000
"""Records are copied, and leave Redis, after so short a time that one can watch it."""


def command(
    port: PortOption = None,
    data_dir: Annotated[
        Path | None, typer.Option("--data-dir", file_okay=False, help="Folder that keeps the data between runs.")
    ] = None,
    host: HostOption = None,
    advertise: AdvertiseOption = None,
    http_port: HttpPortOption = None,
    copies: Annotated[
        int, typer.Option("--copies", min=1, max=9, help="Keep the data on so many servers. 3: one may be killed.")
    ] = 1,
    tier: Annotated[
        Path | None,
        typer.Option("--tier", file_okay=False, help="Folder for older records of topics with remote.storage.enable."),
    ] = None,
) -> None:
    """Run a broker with embedded storage: no Redis is needed. A second one on the same folder joins the first."""
    storage = "embedded:" if data_dir is None else f"embedded:{data_dir}"
    settings = load_redis_settings(storage, port=port, host=host, advertise=advertise, http_port=http_port)
    if tier is not None:
        short_intervals = {
            name: min(TIER_INTERVAL_MS, getattr(settings, name)) for name in ("tier_upload_ms", "retention_check_ms")
        }
        settings = settings.model_copy(update={"tier_url": tier.resolve().as_uri(), **short_intervals})
    if settings.workers > 1:
        from redbroker.engine.storage_url import format_storage_name

        command = format_command("worker", options=["--storage", format_storage_name(settings.storage_url)])
        raise UsageError(
            f"`redbroker dev` runs one worker, but workers = {settings.workers}; fix: unset it, or run `{command}`."
        )
    if copies > 1:
        from redbroker.cli.dev_cluster import serve_cluster

        run(serve_cluster(settings, copies))
        return
    from redbroker.cli.serve import serve

    run(serve(settings, dev=True))
