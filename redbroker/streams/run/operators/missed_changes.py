"""The earlier path of `MissedChanges`, until declare/stream.py imports it from the advisers."""

from redbroker.streams.advice.missed_changes import MissedChanges

__all__ = ["MissedChanges"]
