"""The process of `redbroker voter`: a voter and its keeper.

The command replaces itself by this module, which imports neither the settings nor the command line: it needs half the
memory then. The settings are in the environment variable `OPTIONS_VARIABLE` as JSON, because other users can read
arguments.
"""

import asyncio
import contextlib
import json
import logging
import os
import signal
import sys
import time
from pathlib import Path
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, cast

from redbroker.base.background import run_until_first_ends
from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.target import parse_target
from redbroker.engine.storage import StorageError
from redbroker.features.quorum.keeper import Keeper
from redbroker.features.quorum.log_lines import configure
from redbroker.features.quorum.port_access import PortAccess
from redbroker.features.quorum.voter_file import VoterFile
from redbroker.features.quorum.voter_port import VoterPort
from redbroker.features.quorum.voter_server import VoterServer
from redbroker.features.quorum.won_term import VoterConnections
from redbroker.security.addresses import is_loopback

if TYPE_CHECKING:
    from redbroker.settings.config import Settings

log = logging.getLogger("redbroker.features.quorum.__main__")  # `__name__` is "__main__"

OPTIONS_VARIABLE = "VOTER_OPTIONS"


async def serve(options: SimpleNamespace) -> None:
    """Run the voter's port and its keeper until SIGTERM or SIGINT. Raises `StorageError` if they cannot start."""
    target = parse_target(cast("Settings", options), find_password=False)
    access = PortAccess(target.seed_access, options.tls_cert_file, options.tls_key_file)
    if access.open_to_anyone and not (is_loopback(options.host) or options.allow_anonymous):
        raise StorageError(
            ErrorCode.INVALID_CONFIG,
            f"Other machines could connect to {options.host or 'every address'} without a password, and select masters;"
            " fix: set storage_voters_password_file, or allow_anonymous = true.",
        )
    node_name = os.environ.get("NODE_NAME", "")  # set by deploy/kubernetes
    server = VoterServer(VoterFile(Path(options.data_dir)), lambda: time.monotonic() * 1000, node_name)
    voter_port = VoterPort(access, server.run)
    try:
        address = "{}:{}".format(*voter_port.listen(options.host, options.port))
    except OSError as error:
        reason = os.strerror(error.errno) if error.errno else error
        message = f"The voter cannot listen on {options.host}, port {options.port}: {reason}. fix: --host or --port"
        raise StorageError(ErrorCode.INVALID_CONFIG, message) from None
    stopped = asyncio.Event()
    for signal_number in (signal.SIGTERM, signal.SIGINT):
        asyncio.get_running_loop().add_signal_handler(signal_number, stopped.set)
    keeper = Keeper(server, VoterConnections(target.seed_access), target.access, options.copy_timeout_ms)
    if access.tls:
        address += " (tls)"
    print(format_ready_line(options, address, server), flush=True)
    # The port and the keeper never return, so only a signal or an unexpected error ends the process.
    await run_until_first_ends(voter_port.accept(), keeper.run(), stopped.wait())
    log.info("stopped")


async def check_voter(settings: Settings, host: str, port: int) -> None:
    """Raise `StorageError` if the voter does not reply."""
    connections = VoterConnections(parse_target(settings).seed_access)
    address = f"[{host}]:{port}" if ":" in host else f"{host or '127.0.0.1'}:{port}"
    try:
        if await connections.ask(address, "PING") is None:
            message = f"The voter at {address} does not reply: {connections.errors[address]}"
            raise StorageError(ErrorCode.BROKER_NOT_AVAILABLE, message)
    finally:
        connections.close()


def format_ready_line(options: SimpleNamespace, address: str, server: VoterServer) -> str:
    """Return the line that says that the voter has started, in the same form as that of a worker."""
    cluster = f"{server.member.cluster_id}, voter {server.member.voter}" if server.member else "none yet"
    parts = {"voter": address, "data": options.data_dir, "cluster": cluster}
    if options.log_format == "json":
        return json.dumps({"event": "ready", **parts})
    return "  ".join(("ready", *(f"{name} {value}" for name, value in parts.items())))


def main() -> None:
    """Read the options from the environment, and run the voter. Exit with status 1 after an error."""
    raw_options = json.loads(os.environ.pop(OPTIONS_VARIABLE))
    options = SimpleNamespace(**raw_options)
    for name, value in raw_options.items():
        if value and name.endswith("_file"):
            setattr(options, name, Path(value))
    configure(options.log_format, options.log_level)
    run: Any = asyncio.run
    with contextlib.suppress(ImportError):
        from uvloop import run  # if uvloop is installed, it replaces `asyncio.run`: it needs half the time
    try:
        run(serve(options))
    except (StorageError, OSError) as error:
        if options.log_format == "json":
            log.critical(str(error))
        else:
            print("redbroker:", error, file=sys.stderr)
        sys.exit(1)


if __name__ == "__main__":
    main()
