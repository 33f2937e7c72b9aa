"""The response to an unknown path on an HTTP port without the console: a page for browsers, plain text for scripts."""

from typing import TYPE_CHECKING

from starlette.responses import HTMLResponse, PlainTextResponse

from redbroker.broker.http.prefix import add_prefix_to_links

if TYPE_CHECKING:
    from starlette.requests import Request
    from starlette.responses import Response


NO_CONSOLE = (
    "The console is off on this port. With --workers, only the first worker has it, on the lowest HTTP port."
    " Otherwise, start the worker with REDBROKER_CONSOLE=read, or write to allow changes.\n"
)
PAGE = """<!doctype html>
<html lang="en">
<meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<meta name="color-scheme" content="light dark">
<title>The console is off · RedBroker</title>
<body style="font: 16px/1.5 system-ui, sans-serif; max-width: 38rem; margin: 10vh auto; padding: 0 1rem">
<h1>The console is off on this port</h1>
<p>This is a worker of RedBroker. Its console shows topics, messages and groups. Ask the operator of the cluster for
its address.
<h2>If you are the operator</h2>
<p>Start the worker with <code>REDBROKER_CONSOLE=read</code>, or with <code>write</code> to allow changes. With
<code>--workers</code>, only the first worker has the console, on the lowest HTTP port.
<h2>What this port has</h2>
<ul>
<li><a href="/healthz">/healthz</a>: the state of this worker
<li><a href="/metrics">/metrics</a>: metrics for Prometheus
<li><a href="/livez">/livez</a> and <a href="/readyz">/readyz</a>: probes
</ul>
"""
HEADERS = {"Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; frame-ancestors 'none'"}


def is_browser(request: Request) -> bool:
    """Return True if a person will read the response. Some HTTP libraries also ask for HTML, but not for XHTML."""
    return request.headers.get("accept", "").replace(" ", "").startswith("text/html,application/xhtml+xml")


async def respond_not_found(request: Request, error: Exception) -> Response:
    """Return status 404. For a browser, and for the path `/`, the response explains that the console is off."""
    if is_browser(request):
        return HTMLResponse(add_prefix_to_links(PAGE, request.scope), status_code=404, headers=HEADERS)
    return PlainTextResponse(NO_CONSOLE if request.url.path == "/" else "Not Found", status_code=404)
