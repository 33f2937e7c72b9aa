"""The settings that name files with secrets, and how errors show these files."""

from __future__ import annotations

from pathlib import Path

SECRET_FILES = ("key_file", "password_file", "users_file", "tokens_file")
"""How the names of these settings end."""


def shown(setting: str, file: Path) -> str:
    """Return the name of a setting's file for an error, or an empty text if the name can be a secret.

    Some people set the password itself instead of a path. A path is one whose folder exists.
    """
    if not setting.endswith(SECRET_FILES):
        return str(file)
    try:
        is_path = file.exists() or (file.parent.is_dir() and file.parent not in (Path(), Path("/")))
    except (OSError, ValueError):  # too long, or with a NUL
        is_path = False
    return str(file) if is_path else ""
