"""What needs Unix asks here, and refuses with the same sentence on Windows."""

import os

IS_UNIX = hasattr(os, "fork")
"""It asks for a function, and not for the name of the system, so that a test can imitate Windows."""


def describe_need_of_unix(feature: str, *, otherwise: str = "") -> str:
    """Return the error message for a feature that needs Unix. `otherwise` is a way to do without it."""
    alternative = f", or {otherwise}" if otherwise else ""
    return f"{feature} does not work on Windows; fix: use WSL or a Linux container{alternative}."
