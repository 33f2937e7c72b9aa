"""Names the extra `schemas` if one of its libraries is missing."""

import contextlib
from collections.abc import Iterator

from redbroker.base.errors import format_install_advice


@contextlib.contextmanager
def explain_missing_extra() -> Iterator[None]:
    """If an import in the block fails, raise ImportError with the command that installs the extra."""
    try:
        yield
    except ImportError as error:
        raise ImportError(
            f"Schemas need further packages ({error}). Fix: {format_install_advice('schemas')}"
        ) from error
