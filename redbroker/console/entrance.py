"""Finds the user of each request, and rejects what other web sites send with a user's browser.

A browser adds the password or certificate of the user to every request, and it can reach ports that only this
machine can reach. So each site that the user opens could try these:

- A form that changes something here. Browsers name the site that sends it, so changes need the console's own.
- Images and scripts from here, to see how long a page needs, or to keep the console busy. These are rejected, too.
- DNS rebinding: the site gives its own name the address of this machine. The browser then takes this console for a part
  of the site, which can read all pages. Only the name in the header Host shows this. Passwords are safe, because the
  browser has them for another name. Therefore, a user with a login may use any name.
"""

from typing import TYPE_CHECKING

from starlette.requests import Request
from starlette.responses import PlainTextResponse

from redbroker.console.access import is_forwarded
from redbroker.console.rendering import render_page
from redbroker.security.addresses import find_foreign_host

if TYPE_CHECKING:
    from starlette.datastructures import Headers
    from starlette.responses import Response
    from starlette.types import ASGIApp, Receive, Scope, Send

    from redbroker.console.access import Access


SAFE_METHODS = ("GET", "HEAD")
"""Methods that change nothing."""
PATH_CHARS_MAX = 1_000
"""Names have 249 characters. Python raises an error for numbers with thousands of digits."""
FOREIGN_HOST = (
    "{} can be the name of another web site, so the console has no pages for it without a login."
    " fix: use an IP address or localhost instead. On the HTTP port of a worker, you can also log in.\n"
)
ANONYMOUS_THROUGH_PROXY = (
    "This request comes through a reverse proxy, so the console has no pages for it without a login. fix: give the"
    " worker http_users_file, and log in. If the proxy checks who may enter, set REDBROKER_HTTP_ALLOW_ANONYMOUS=true.\n"
)
FOREIGN_SENDER = (
    "This request does not come from a page of the console; fix: open the page here, and try again. A script must send"
    " the header Origin. A reverse proxy must keep the header Host."
)


class Entrance:
    """Finds the user of each request, and rejects what other programs and other web sites send."""

    def __init__(self, app: ASGIApp, access: Access) -> None:
        self._app = app
        self._access = access

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        """Handle one request."""
        request = Request(scope)
        rejection = self._check_request(request)
        responder = rejection or self._app
        await responder(scope, receive, send)

    def _check_request(self, request: Request) -> Response | None:
        """Return the response that rejects a request, or None if it may pass. Store its user in `request.state`."""
        user = self._access.identify_user(request)
        if user is None:
            return PlainTextResponse("Only the worker can send requests to this port.\n", 403)
        host_header = request.headers.get("host", "")
        rejected_host = find_foreign_host(host_header, self._access.hosts, only_here=self._access.only_here)
        # An unknown host name can mean DNS rebinding: another site has pointed its name at this machine. A user who has
        # logged in may use any name, because a browser does not send their password to that site.
        if rejected_host and not user.name:
            return PlainTextResponse(FOREIGN_HOST.format(rejected_host), 403)
        # A proxy on this machine makes each request look local.
        if is_forwarded(request) and not user.name and not self._access.allows_remote_anonymous:
            return PlainTextResponse(ANONYMOUS_THROUGH_PROXY, 403)
        request.state.user = user
        if len(request.scope["path"]) > PATH_CHARS_MAX:
            return render_page(request, "error.html", 414, sentence="The address of this page is too long.", code="")
        if is_foreign_sender(request.method, request.headers):
            return render_page(request, "error.html", 403, sentence=FOREIGN_SENDER, code="")
        return None


def is_foreign_sender(method: str, headers: Headers) -> bool:
    """Return True if the request must be rejected, because another web site may have made the browser send it.

    Another site may link to a page here, but it may not embed anything or submit a form. The header Sec-Fetch-Site says
    who caused a request, but browsers send it only over HTTPS or to localhost. Without it, reading is allowed, and a
    change needs a header Origin that names this host.
    """
    site = headers.get("sec-fetch-site")
    is_own_site = site in ("same-origin", "none")  # none: the user typed the address
    if method in SAFE_METHODS:
        opens_page = headers.get("sec-fetch-dest") == "document"
        is_other_site = site is not None and not is_own_site
        return is_other_site and not opens_page
    if site is not None:
        return not is_own_site
    _, _, origin_host = headers.get("origin", "").partition("://")
    return origin_host != headers.get("host")
