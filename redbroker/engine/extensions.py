"""What the engine needs of features. The layer that opens an engine passes it in."""

from typing import Protocol


class Extensions(Protocol):
    """Creates the parts of features that the engine calls."""
