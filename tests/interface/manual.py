"""Decides whether the manual shows the name in a line of a list. What it does not show may change freely."""

import functools
import re
from pathlib import Path

from docs.generate import protocol_page, settings_page

ROOT = Path(__file__).parents[2]
NAME_PATTERNS = {
    "deployment": r"^alert (?:label )?(\w+)$|^kustomization deploy/kubernetes/(.+)",
    "kafka": r"^(?:api|broker) ([\w.]+):",
    "outputs": r" header (\S+)$| = (.+)",
    "settings": r"^REDBROKER_(\w+):",
}
"""Where the lines of each list have a name that the manual may lack.

The other lines need no search. The reference is generated from the same classes, commands and metrics. A JSON field
belongs to its command, and a volume to its file. Stored names, also the configs of topics and groups, are guarded
whether the manual shows them or not.
"""


@functools.cache
def read_manual() -> str:
    """Return the README and all pages for users in lower case, with what `make docs` is about to add to them."""
    docs = ROOT / "docs"
    paths = [ROOT / "README.md", *(path for path in docs.rglob("*.md") if docs / "internals" not in path.parents)]
    pages = [path.read_text() for path in paths]
    return "\n".join([*pages, settings_page(), protocol_page()]).lower()


def is_shown(list_name: str, line: str) -> bool:
    """Return whether a line belongs into its list."""
    if list_name not in NAME_PATTERNS:
        return True
    match = re.search(NAME_PATTERNS[list_name], line)
    if match is None:
        return True
    name = re.escape(match[match.lastindex].lower())
    return re.search(rf"{name}(?<![\w.]{name})(?!\.?\w)", read_manual()) is not None
