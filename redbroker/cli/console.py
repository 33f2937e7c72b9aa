"""`redbroker console`: web pages for topics, messages, groups and dead letters, without a worker."""

import errno
import socket
from typing import Annotated

import typer

from redbroker.base.errors import UsageError
from redbroker.cli.running import load_redis_settings, run
from redbroker.cli.shared import StorageOption

HOST = "127.0.0.1"


def command(
    port: Annotated[
        int, typer.Option("--port", min=0, max=65_535, help="Port of the pages; 0 takes a free one.")
    ] = 9644,
    write: Annotated[bool, typer.Option("--write", help="Allow changes. By default, the console only shows.")] = False,
    storage: StorageOption = None,
) -> None:
    """Show topics, messages, groups and dead letters in a browser, until Ctrl-C. Only this machine can connect."""
    from redbroker.base.logs import configure_logging
    from redbroker.console.hosting.serving import serve

    settings = load_redis_settings(storage)
    try:
        listener = socket.create_server((HOST, port))
    except OSError as error:
        if error.errno != errno.EADDRINUSE:
            raise
        raise UsageError(f"port {port} is in use; fix: choose another with --port.") from None
    configure_logging(settings.log_format, settings.log_level)
    print(f"http://{HOST}:{listener.getsockname()[1]}/", flush=True)
    run(serve(listener, settings, may_change=write))
