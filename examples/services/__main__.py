"""Starts a broker with its console, and `redbroker run` for each service. Ctrl-C stops them, and deletes their data.

python -m examples.services                       # needs `pip install sqlalchemy`
redbroker asyncapi examples.services.mails:app    # describes the events of one service

Order 2 is paid, but not shipped. Find out why in the console, or with `redbroker trace 2`, and repair it.
"""

import os
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory


def main(stack: ExitStack) -> None:
    """Run until a process ends. `stack` stops the services before the broker."""
    folder = stack.enter_context(TemporaryDirectory())
    storage_url = f"embedded:{folder}/data"
    variables = {"REDBROKER_STORAGE_URL": storage_url, "PYTHONPATH": str(Path(__file__).parents[2])}

    def start(line: str, stdout: int | None = None) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, "-m", "redbroker", *line.split()],
            cwd=folder,
            env=os.environ | variables,
            text=True,
            stdout=stdout,
            start_new_session=True,
        )
        stack.callback(stack.enter_context(process).terminate)
        return process

    for line in start("dev --data-dir data --port 0 --http-port 0", subprocess.PIPE).stdout or ():
        print(line, end="", flush=True)
        if line.startswith("ready"):
            print(f"console  http://{line.partition('  http ')[2].split()[0]}/")
            print(f"commands  export REDBROKER_STORAGE_URL={shlex.quote(storage_url)}")
            print("try  redbroker trace 2    # order 2 will be paid, but not shipped", flush=True)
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
