"""`redbroker asyncapi`: prints the AsyncAPI document of a service."""

import contextlib
import inspect
import json
import sys

from redbroker.app.commands import TARGET, print_output

ARGUMENTS = (TARGET,)


def command(target: str) -> None:
    """Print the AsyncAPI 3 document of your app as JSON. It needs no connection."""
    from redbroker.app.declarations.asyncapi import Document
    from redbroker.app.loading import load_app

    with contextlib.redirect_stdout(sys.stderr):  # the module may print
        declared = load_app(target)._declared
    module = sys.modules[target.partition(":")[0]]
    title = declared.config.application_id or module.__name__
    version = str(getattr(module, "__version__", "0"))
    document = Document(declared).as_json(title, version, inspect.getdoc(module))
    document = json.loads(json.dumps(document), parse_constant=lambda _: None)  # NaN and Infinity become null
    print_output(json.dumps(document, indent=2))
