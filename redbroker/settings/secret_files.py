"""The settings that name files with secrets, and how errors show these files."""

from pathlib import Path

SECRET_FILE_SUFFIXES = ("key_file", "password_file", "users_file", "tokens_file")
"""How the names of these settings end."""


def format_path_unless_secret(setting: str, file: Path) -> str:
    """Return the path in a setting for an error message, or an empty string if it may be a secret.

    Some users set the password itself instead of the path of its file. So if the setting names a file with a secret,
    its value is shown only if it is clearly a path: the file exists, or its folder exists and is not `.` or `/`.
    """
    if not setting.endswith(SECRET_FILE_SUFFIXES):
        return str(file)
    try:
        is_path = file.exists() or (file.parent.is_dir() and file.parent not in (Path(), Path("/")))
    except OSError, ValueError:  # too long, or with a NUL
        is_path = False
    return str(file) if is_path else ""
