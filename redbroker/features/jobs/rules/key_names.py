"""The names under which scripts count and park the jobs of a key: `/<digest of the function>/<digest of the key>`.

Digests are short, and have no spaces, whatever the key is. No function has a slash in its name.
"""

from hashlib import blake2b

KEY_NAME_PATTERN = r"^/[0-9a-f]{12}/[0-9a-f]{20}$"
LINE_PATTERN = r"^/[0-9a-f]{12}/[0-9a-f]{20,32}$"
KEY_NAME_LENGTH = 34
"""The name under which jobs are parked can have a suffix after so many characters."""


def build_key_prefix(function: str) -> str:
    """Return how the names of all keys under the limit of a function, or of `WHOLE_QUEUE`, begin."""
    return f"/{blake2b(function.encode(), digest_size=6).hexdigest()}/"


def build_key_name(prefix: str, key: bytes) -> str:
    """Return the name of a key under the limit with this prefix."""
    return prefix + blake2b(key, digest_size=10).hexdigest()


def get_key_prefix(name: str) -> str:
    """Return the prefix with which a name was built."""
    return name[: name.rfind("/") + 1]
