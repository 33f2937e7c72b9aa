"""What `redbroker dev` and `redbroker worker` do.

`server_of` reads simple command lines, as in `redbroker worker --port 9093`. For all others, `dev.py` and `worker.py`
declare the options for typer. It takes a fifth of the start of a worker, and 5 MB.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

from redbroker.base.errors import UsageError
from redbroker.cli.running import run, settings_for

DEV_TIER_MS = 10_000
"""Records are copied, and leave Redis, after so short a time that one can watch it."""


def run_dev(
    *, data_dir: Path | None = None, copies: int = 1, tier: Path | None = None, **flags: int | str | None
) -> None:
    """Run a worker with an embedded server, or with several. `flags` are settings."""
    settings = settings_for("embedded:" if data_dir is None else f"embedded:{data_dir}", **flags)
    if tier is not None:
        soon = {name: min(DEV_TIER_MS, getattr(settings, name)) for name in ("tier_upload_ms", "retention_check_ms")}
        settings = settings.model_copy(update={"tier_url": tier.resolve().as_uri(), **soon})
    if settings.workers > 1:
        raise UsageError(
            f"`redbroker dev` runs one worker, but workers = {settings.workers}; fix: unset it, or run"
            f" `redbroker worker --storage {settings.storage_url}`."
        )
    if copies > 1:
        from redbroker.cli.dev_cluster import serve_cluster

        run(serve_cluster(settings, copies))
        return
    from redbroker.cli.serve import serve

    run(serve(settings, dev=True))


def run_worker(storage: str | None = None, **flags: int | str | tuple[str, ...] | None) -> None:
    """Run one worker, or several. `flags` are settings."""
    settings = settings_for(storage, **flags)
    if settings.listeners and (flags.get("port"), flags.get("host")) != (None, None):
        raise UsageError("--host and --port have no effect if there are listeners; fix: write the address into them.")
    if settings.workers > 1:
        from redbroker.cli.worker_processes import run_workers

        run_workers(settings)
    from redbroker.cli.serve import serve

    run(serve(settings))


def _folder(text: str) -> Path:
    if Path(text).is_file():
        raise ValueError
    return Path(text)


ADDRESS: Mapping[str, Callable[[str], object]] = {
    "--port": int, "--host": str, "--advertise": str, "--http-port": int,
}  # fmt: skip
SERVERS: Mapping[str, tuple[Callable[..., None], Mapping[str, Callable[[str], object]]]] = {
    "dev": (run_dev, {"--data-dir": _folder, **ADDRESS}),
    "worker": (run_worker, {"--storage": str, "--rack": str, **ADDRESS}),
}
"""The function of each command, and its simple options."""


def server_of(words: list[str]) -> Callable[[], None] | None:
    """Return what a simple command line does. None: typer must read it, because it has other options or is wrong."""
    if not words or words[0] not in SERVERS:
        return None
    command, options = SERVERS[words[0]]
    names, values = words[1::2], words[2::2]
    if len(names) != len(values) or len(set(names)) < len(names) or not options.keys() >= set(names):
        return None
    try:
        flags = {name[2:].replace("-", "_"): options[name](value) for name, value in zip(names, values, strict=True)}
    except ValueError:
        return None
    return partial(command, **flags)
