"""`redbroker worker`: one broker worker. All workers of a cluster use the same storage."""

from typing import Annotated

import typer

from redbroker.base.errors import UsageError
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import StorageOption

PortOption = Annotated[int | None, typer.Option("--port", help="Kafka port; 0 takes a free one. Default 9092.")]
HostOption = Annotated[str | None, typer.Option("--host", help="Address to listen on. Default 127.0.0.1.")]
HttpPortOption = Annotated[
    int | None, typer.Option("--http-port", help="Port of the console, /metrics, /livez and /readyz.")
]
AdvertiseOption = Annotated[
    str | None, typer.Option("--advertise", metavar="HOST:PORT", help="The address that clients connect to.")
]

ListenerOption = Annotated[
    list[str] | None,
    typer.Option(
        "--listener",
        metavar="NAME=PROTOCOL://HOST:PORT",
        help="An address for clients, instead of --host and --port. Repeat it for several.",
    ),
]


def command(
    storage: StorageOption = None,
    port: PortOption = None,
    host: HostOption = None,
    advertise: AdvertiseOption = None,
    listener: ListenerOption = None,
    http_port: HttpPortOption = None,
    rack: Annotated[
        str | None,
        typer.Option("--rack", help="The worker's rack or zone, for clients that read from the nearest one."),
    ] = None,
    workers: Annotated[
        int | None,
        typer.Option("--workers", min=1, max=256, help="Run so many workers, one per processor, on consecutive ports."),
    ] = None,
) -> None:
    """Run a worker until SIGTERM or Ctrl-C. It finishes the requests it has, then exits."""
    listeners = tuple(listener) if listener else None
    if listeners and (port, host, advertise) != (None, None, None):
        raise typer.BadParameter("It replaces --host, --port and --advertise.", param_hint="--listener")
    settings = load_redis_settings(
        storage,
        port=port,
        host=host,
        advertise=advertise,
        listeners=listeners,
        http_port=http_port,
        rack=rack,
        workers=workers,
    )
    if settings.listeners and (port, host) != (None, None):
        raise UsageError("--host and --port have no effect if there are listeners; fix: write the address into them.")
    if settings.workers > 1:
        from redbroker.cli.worker_processes import run_workers

        run_workers(settings)  # never returns
    from redbroker.cli.serve import serve

    run(serve(settings))
