"""For programs that also run with the package of the last release, whose inner names and defaults differ."""

from redbroker import Retry

try:
    from redbroker.app.wiring.engine import open_engine
except ModuleNotFoundError:
    from redbroker.engine import Engine

    open_engine = Engine.open

WAITS_BY_DEFAULT = Retry().keep_order is None
"""Whether a failed record waits with its key. In 0.12.0, it stops a handler without options."""

__all__ = ["WAITS_BY_DEFAULT", "open_engine"]
