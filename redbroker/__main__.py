"""`python -m redbroker`, and the `redbroker` command: both begin here.

Ctrl-C while everything is still being imported just ends the process, as it would a program in C; once the command
runs, it handles Ctrl-C itself.
"""

import gc
import os
import signal
import sys
from typing import NoReturn


def main() -> NoReturn:
    """Run the command line of this process, and exit."""
    _restart_if_needed()
    gc.disable()  # imports create many objects and no garbage; `redbroker.cli.running.run` enables it again
    signal.signal(signal.SIGINT, signal.SIG_DFL)  # during the imports, Ctrl-C ends the process without a traceback

    from redbroker.app import commands
    from redbroker.base.errors import format_install_advice, has_only_sdk

    is_service_command = len(sys.argv) > 1 and sys.argv[1] in commands.NAMES
    wants_help = "-h" in sys.argv or "--help" in sys.argv
    # The commands of a service run without typer. Typer only prints their help, if the full package is installed.
    if is_service_command and (has_only_sdk() or not wants_help):
        commands.main(sys.argv[1], sys.argv[2:])  # never returns
    if has_only_sdk():
        if sys.argv[1:2] in (["version"], ["--version"]):
            commands.main("version", sys.argv[2:])  # never returns
        sys.exit(
            f"redbroker: redbroker-sdk has only `version` and the commands of a service: {', '.join(commands.NAMES)}."
            f" fix: for the others, in another virtual environment, {format_install_advice()}"
        )
    from redbroker.cli import main as run

    try:
        run()
    finally:
        gc.freeze()  # for a fast exit: otherwise, Python would first search all objects for garbage


def _restart_if_needed() -> None:
    """Start Python again in this process if a standard stream is closed, or the encoding is not UTF-8.

    In that case, this call never returns. Closed streams are opened as /dev/null first. Otherwise a socket would later
    get one of the file descriptors 0 to 2, and libuv (the core of uvloop) would end the process.
    """
    closed_streams = [stream for stream in (sys.stdin, sys.stdout, sys.stderr) if stream is None]
    for _ in closed_streams:
        descriptor = os.open(os.devnull, os.O_RDWR)  # gets the lowest free descriptor, which is that of a closed stream
        os.set_inheritable(descriptor, True)
    lacks_utf8 = sys.getfilesystemencoding() != "utf-8" and os.environ.get("PYTHONUTF8") != "1"
    if closed_streams or lacks_utf8:
        os.environ["PYTHONUTF8"] = "1"  # keys and values are UTF-8, whatever the locale says
        os.execv(sys.executable, sys.orig_argv)


if __name__ == "__main__":
    main()
