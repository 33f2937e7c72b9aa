"""For programs that also run with the package of the last release, whose inner names differ."""

try:
    from redbroker.app.wiring.engine import open_engine
except ModuleNotFoundError:
    from redbroker.engine import Engine

    open_engine = Engine.open

__all__ = ["open_engine"]
