"""Keeps `disable_existing_loggers` from silencing a service.

It is the default of `dictConfig`, and so of Django's `LOGGING`. Whether it hits a logger depends only on the order of
imports. A configuration that names the logger `redbroker` disables none of its children, so it still decides on them.
"""

import logging

_WITNESS = logging.getLogger("redbroker.witness")
"""It logs nothing, so no user disables it on purpose. Its only parent is `redbroker`, so no other name spares it."""


def list_loggers() -> list[logging.Logger]:
    """Return all loggers of the process, except the root."""
    entries = list(logging.root.manager.loggerDict.values())
    return [entry for entry in entries if isinstance(entry, logging.Logger)]


def enable_own_loggers() -> None:
    """Enable the loggers of RedBroker again if a configuration has disabled all existing loggers."""
    if not _WITNESS.disabled:
        return
    for logger in list_loggers():
        if logger.name.partition(".")[0] == "redbroker":
            logger.disabled = False
