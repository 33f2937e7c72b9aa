"""`redbroker check`: says whether the deploy of an app would break a reader."""

import contextlib
import sys

from redbroker.app.commands import TARGET, Argument, print_output
from redbroker.base.errors import KafkaError, UsageError
from redbroker.base.logs import report_error

RECORDS = 10_000
BREAK_EXIT_CODE = 3

ARGUMENTS = (
    TARGET,
    Argument("--strict", None, "Also exit with 3 if a result is unknown.", bool),
    Argument("--records", "N", f"Decode up to N waiting records of each group and queue. Default: {RECORDS}.", int),
    Argument("--show-values", None, "Show the stored records that break, and their whole errors.", bool),
    Argument("--format", "FORMAT", "text or json."),
)


def command(
    target: str, strict: bool = False, records: int | None = None, show_values: bool = False, format: str | None = None
) -> int:
    """Check whether a deploy of your app would break a reader of its topics and queues. It changes nothing.

    It connects as the app does, and compares its types with those of the other services, and with the records that its
    groups have not handled yet. The exit code is 3 if something breaks.
    """
    import asyncio

    from redbroker.app.checking.check import check_app
    from redbroker.app.checking.view import format_json, format_text
    from redbroker.app.loading import load_app
    from redbroker.engine.storage_url import format_storage_name

    if format not in (None, "text", "json"):
        raise UsageError(f"--format takes text or json, not {format!r}")
    if records is not None and records < 1:
        raise UsageError(f"--records takes a number above 0, not {records}")
    with contextlib.redirect_stdout(sys.stderr):  # the module and its validators may print
        host = load_app(target)._host
        service = host.instance.service_name
        settings = host.connection.settings
        try:
            check = check_app(host.declared, service, settings, records or RECORDS, shows_values=show_values)
            results = asyncio.run(check)
        except KafkaError as error:
            report_error(str(error))
            return 1
    storage = format_storage_name(settings.storage_url)
    print_output(format_json(results, service, storage) if format == "json" else format_text(results, storage))
    failing_verdicts = ("breaks", "unknown") if strict else ("breaks",)
    return BREAK_EXIT_CODE if any(result.verdict in failing_verdicts for result in results) else 0
