"""`redbroker run`: runs a service."""

import logging
import os
import re
import sys

from redbroker.app.commands import TARGET, Argument
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import report_error
from redbroker.base.unix import IS_UNIX, describe_need_of_unix

log = logging.getLogger(__name__)

PROCESSES_MAX = 256
ARGUMENTS = (
    TARGET,
    Argument("--reload", None, "For development: start again when a Python file in this folder changes.", bool),
    Argument("--processes", "N", "Run so many processes, which share the work.", int),
    Argument("--queues", "NAME,NAME", "Run only the jobs of these queues. Handlers of topics still run."),
    Argument("--http", "HOST:PORT", "Open a port for probes and metrics. Each further process takes the next port."),
)


def command(target: str, reload: bool, processes: int | None, queues: str | None, http: str | None) -> int:
    """Run the handlers, jobs and streams of your app until SIGTERM or Ctrl-C.

    Then it finishes what has begun. A second signal ends it at once. With DJANGO_SETTINGS_MODULE, it sets up Django.
    """
    from redbroker.app.commands.processes import Processes

    if processes is not None and not 1 <= processes <= PROCESSES_MAX:
        raise UsageError(f"--processes {processes} is wrong; fix: choose 1 to {PROCESSES_MAX}")
    if not (reload or processes):
        return _run_in_this_process(target, queues, http)
    if not IS_UNIX:
        raise UsageError(describe_need_of_unix("--reload" if reload else "--processes", otherwise="leave it out"))
    _show_logs(target)
    options = [f"--{name}={value}" for name, value in (("queues", queues), ("http", http)) if value is not None]
    return Processes(["run", target, *options], processes or 1, reload=reload).run()


def _run_in_this_process(target: str, queues: str | None, http: str | None) -> int:
    """Import and run the app, and return the exit code. This process may be a child of `--processes` or `--reload`."""
    from redbroker.app.commands.processes import Parent
    from redbroker.app.loading import load_app
    from redbroker.client.connection import Connection

    parent = Parent()
    if parent.is_replacement:  # its refusal would stop all other processes
        Connection.refuses_lossy_storage = False
    app = load_app(target)
    _show_logs(f"{target}[{parent.number}]" if parent.number else target)
    declared = app._declared
    parent.drain_s = max(declared.list_drain_times_s(), default=0.0)
    # Once it watches, a child of `--processes` or `--reload` stops when its parent asks for that, or dies.
    app._host.after_fork = parent.start_watching
    try:
        queue_names = declared.check_queue_names(None if queues is None else queues.split(","))
    except ValueError as error:
        raise UsageError(str(error)) from None
    if http is None:
        http = app.connection.settings.app_http
    if http:
        http = _address_for_process(http, parent.number)
    log.info("Starts as process %d.", os.getpid())
    try:
        app.run(http=http, queues=queue_names)
    except Exception as error:
        # A `KafkaError` needs no traceback, and that of a failed runner is in the log already.
        needs_traceback = not isinstance(error, KafkaError) and error is not app._host.instance.failure
        if needs_traceback:
            raise
        report_error(f"{target} has stopped: {error}")
        return 1
    log.info("Has stopped.")
    return 0


def _address_for_process(address: str, process_number: int) -> str:
    """Return the HTTP address of one process: each after the first takes the next port.

    Port 0 stays, because it means any free one. Raises UsageError if the address is invalid.
    """
    from redbroker.settings.config import parse_host_and_port

    try:
        _, port = parse_host_and_port(address)
    except ValueError as error:
        raise UsageError(f"--http {address} is wrong: {error}") from None
    if port and process_number > 1:
        port += process_number - 1
    host, _, _ = address.rpartition(":")
    return f"{host}:{port}"


class LineFormatter(logging.Formatter):
    """Formats a log line as `12:00:01 INFO    shop:app orders/0/17 Paid.`, with the record that is being handled.

    If the message names that record itself, as `orders:0:17`, it is not named twice.
    """

    def __init__(self, process: str) -> None:
        super().__init__()
        self._process = process

    def formatMessage(self, record: logging.LogRecord) -> str:
        fields = vars(record)
        words = [str(fields[name]) for name in ("topic", "partition", "offset") if name in fields]
        is_in_message = len(words) == 3 and re.search(rf"(^| ){re.escape(':'.join(words))}\b", record.message)
        position = "" if is_in_message else "/".join(words)
        parts = self.formatTime(record, "%H:%M:%S"), f"{record.levelname:7}", self._process, position, record.message
        return " ".join(filter(None, parts))


def _show_logs(process: str) -> None:
    """Write log lines from INFO on to stderr, with the name of the process, unless the root logger is configured."""
    handler = logging.StreamHandler()
    handler.setFormatter(LineFormatter(process))
    handler.addFilter(lambda record: not _is_printed_by_program(record))
    logging.basicConfig(level=logging.INFO, handlers=[handler])


def _is_printed_by_program(record: logging.LogRecord) -> bool:
    """Return whether a handler of a named logger writes this record to stdout or stderr.

    Django's `LOGGING` often has such handlers and none for the root logger, which still gets their records.
    """
    logger = logging.getLogger(record.name)
    while logger.parent is not None:
        for handler in logger.handlers:
            is_console = isinstance(handler, logging.StreamHandler) and handler.stream in (sys.stdout, sys.stderr)
            if is_console and record.levelno >= handler.level and handler.filter(record):
                return True
        logger = logger.parent
    return False
