"""The files in static/. Browsers keep them until they change, because a page names them with their version."""

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import parse_qs

from starlette.staticfiles import StaticFiles

if TYPE_CHECKING:
    from starlette.responses import Response
    from starlette.types import Scope


FOLDER = Path(__file__).parent / "static"
CACHE_FOR_A_YEAR = "max-age=31536000, immutable"
VERSION = hashlib.blake2b(
    b"".join(file.read_bytes() for file in sorted(FOLDER.rglob("*")) if file.is_file()), digest_size=6
).hexdigest()
"""A hash of all files, which changes with each of them."""


def build_static_url(file: str) -> str:
    """Return the URL of a file in static/, for templates: `{{ static("console.css") }}`."""
    return f"/static/{file}?v={VERSION}"


class Files(StaticFiles):
    """Serves the static files, which browsers may cache for a year if the URL has the current version in `?v=`.

    During an upgrade, a page of a newer console can request its files from this older one. Such a response must not
    stay cached under the URL of the newer version, so it gets `no-cache`.
    """

    def __init__(self) -> None:
        super().__init__(directory=FOLDER)

    async def get_response(self, path: str, scope: Scope) -> Response:
        """Return a file, or 304 if the browser has it."""
        response = await super().get_response(path, scope)
        is_current_version = parse_qs(scope["query_string"]).get(b"v") == [VERSION.encode()]
        response.headers["cache-control"] = CACHE_FOR_A_YEAR if is_current_version else "no-cache"
        return response
