"""`redbroker voter`: one of the three or five processes that decide which copy of the data is the master."""

import json
import os
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from redbroker.base.children import build_module_command
from redbroker.base.errors import UsageError
from redbroker.cli.running import load_redis_settings, run

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

SETTING_PREFIXES = (
    "storage_",
    "credential_provider",
    "tls_cert_file",
    "tls_key_file",
    "copy_timeout_ms",
    "allow_anonymous",
    "log_",
)
"""How the names of the settings begin that a voter uses."""


def command(
    storage: Annotated[
        str | None,
        typer.Option("--storage", metavar="URL", help="The storage_url of the workers. Needed with TLS or passwords."),
    ] = None,
    port: Annotated[
        int, typer.Option("--port", min=0, max=65_535, help="Port for workers and the other voters.")
    ] = 6400,
    host: Annotated[str, typer.Option("--host", help="Address to listen on.")] = "127.0.0.1",
    data_dir: Annotated[
        Path, typer.Option("--data-dir", file_okay=False, help="Folder for its state: a few KB.")
    ] = Path("voter"),
    check: Annotated[
        bool, typer.Option("--check", help="Only check that the voter on this port replies. For health checks.")
    ] = False,
) -> None:
    """Run a voter until SIGTERM or Ctrl-C.

    With TLS or passwords, it needs the same storage_url as workers: rediss+voters://USER@HOST:PORT,…
    """
    settings = ensure_voters_url(load_redis_settings(storage), host, port)
    from redbroker.features.quorum.__main__ import OPTIONS_VARIABLE, check_voter

    if check:
        run(check_voter(settings.model_copy(update={"storage_tls_verify": False}), host, port))
        return
    _check_certificate(settings, host, port)
    voter_settings = {name: value for name, value in settings.model_dump().items() if name.startswith(SETTING_PREFIXES)}
    options = {"port": port, "host": host, "data_dir": str(data_dir), **voter_settings}
    command_line = build_module_command("redbroker.features.quorum")
    # The voter replaces this process, and so does not keep the modules of the command in memory.
    os.execve(command_line[0], command_line, os.environ | {OPTIONS_VARIABLE: json.dumps(options)})


def ensure_voters_url(settings: Settings, host: str, port: int) -> Settings:
    """Return settings whose `storage_url` names voters. If none is set, it names this voter, without TLS.

    Raises `UsageError` if `storage_url` names something else, or if it is not set although there is a certificate.
    """
    from redbroker.engine.storage_url import is_embedded

    if is_embedded(settings.storage_url):  # the default, if no storage URL is set
        if settings.tls_cert_file:
            raise UsageError(
                "tls_cert_file is set, but storage_url does not say that voters use TLS; fix: --storage"
                " rediss+voters://HOST:PORT,…, as for workers."
            )
        return settings.model_copy(update={"storage_url": f"redis+voters://{host}:{port}"})
    if "+voters://" not in settings.storage_url:
        raise UsageError("storage_url does not name voters; fix: --storage redis+voters://HOST:PORT,…, as for workers.")
    return settings


def _check_certificate(settings: Settings, host: str, port: int) -> None:
    """Raise `SettingsError` if the voters use TLS, and the certificate files cannot be used.

    This uses the checks of a worker. It runs before the voter starts, because that process does not import them.
    """
    from redbroker.base.logs import configure_logging
    from redbroker.broker.connections.tls import Certificates
    from redbroker.security.listeners import Listener

    if settings.storage_url.startswith("rediss"):
        configure_logging(settings.log_format, settings.log_level)
        Certificates(settings, [Listener(name="voter", protocol="ssl", host=host, port=port)])  # loads and checks
