"""The log of a voter: the same lines as `redbroker/base/logs.py` writes, without structlog, which needs 5 MB."""

import json
import logging
from datetime import UTC, datetime

from redbroker.base.logs import escape_controls, escape_controls_in_lines


class LogLines(logging.Formatter):
    """Formats the log records of a voter. `log_format` is `text` or `json`."""

    def __init__(self, log_format: str) -> None:
        super().__init__()
        self._log_format = log_format

    def format(self, record: logging.LogRecord) -> str:
        """Return one line, and the traceback of an exception."""
        event = record.getMessage()
        level = record.levelname.lower()
        time = datetime.fromtimestamp(record.created, UTC)
        trace = self.formatException(record.exc_info) if record.exc_info else ""
        if self._log_format == "json":
            fields = {"event": event, "level": level, "logger": record.name}
            fields["timestamp"] = time.isoformat().replace("+00:00", "Z")
            if trace:
                fields["exception"] = trace
            return json.dumps(fields)
        event = escape_controls(event)  # a name that another process chose must not start a new line
        local_time = time.astimezone().replace(tzinfo=None)
        line = f"{local_time.isoformat()} [{level:<9}] {event:<30} [{record.name}]"
        return f"{line}\n{escape_controls_in_lines(trace)}" if trace else line


def configure(log_format: str, level: str) -> None:
    """Write all log lines to standard error."""
    handler = logging.StreamHandler()
    handler.setFormatter(LogLines(log_format))
    logging.basicConfig(level=level.upper(), handlers=[handler])
    logging.getLogger("asyncio").setLevel(logging.WARNING)
