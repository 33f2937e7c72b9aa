"""Starts a broker with its console, and `redbroker run` for each service. Ctrl-C stops them, and deletes their data.

python -m examples.services                       # needs `pip install sqlalchemy`
redbroker asyncapi examples.services.mails:app    # describes the events of one service

Order 1042 is paid, but not shipped. Find out why in the console, or with `redbroker trace order-1042`, and repair it.
"""

import os
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

REMINDER_S = 20
"""By then, the services have handled all orders, and their log has pushed the first lines out of sight."""


def show_log(lines: Iterable[str]) -> None:
    """Print the log of the broker, without its audit log. The console has a page for that."""
    for line in lines:
        if '"logger":"redbroker.audit"' not in line:
            print(line, end="", file=sys.stderr)


def main(stack: ExitStack) -> None:
    """Run until a process ends. `stack` stops the services before the broker."""
    folder = stack.enter_context(TemporaryDirectory())
    storage_url = f"embedded:{folder}/data"
    variables = {"REDBROKER_STORAGE_URL": storage_url, "PYTHONPATH": str(Path(__file__).parents[2])}

    def start(line: str, output: int | None = None) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-m", "redbroker", *line.split()],
            cwd=folder,
            env=os.environ | variables,
            text=True,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        stack.callback(stack.enter_context(process).terminate)
        return process

    broker = start("dev --data-dir data --port 0 --http-port 0", subprocess.PIPE)
    threading.Thread(target=show_log, args=[broker.stderr], daemon=True).start()
    for line in broker.stdout or ():
        print(line, end="", flush=True)
        if line.startswith("ready"):
            hints = (
                f"console  http://{line.partition('  http ')[2].split()[0]}/\n"
                f"commands  export REDBROKER_STORAGE_URL={shlex.quote(storage_url)}\n"
                f"carriers  {folder}/carriers.csv\n"
                "try  redbroker trace order-1042    # this order is paid, but not shipped"
            )
            print(hints, flush=True)
            reminder = threading.Timer(REMINDER_S, lambda text: print(text, flush=True), args=[hints])
            reminder.start()
            stack.callback(reminder.cancel)
            for name in ("mails", "shipping", "billing", "orders"):
                start(f"run examples.services.{name}:app")
            break
    os.wait()
    sys.exit("A process has ended: see its error above.")


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    with suppress(KeyboardInterrupt), ExitStack() as stack:
        main(stack)
