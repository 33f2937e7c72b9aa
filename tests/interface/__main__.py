"""Write the lists of all that programs, scripts and dashboards use, after an addition: `python -m tests.interface`.

If something is gone or has changed, it writes nothing, unless `--break` says that this is deliberate.
"""

import contextlib
import io
import sys

from tests.interface.lists import LISTS, broken, write

with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):  # logs
    found = {name: list(lines()) for name, lines in LISTS.items()}
problems = [problem for name, lines in found.items() for problem in broken(name, lines)]
if problems and "--break" not in sys.argv:
    sys.exit("\n".join(problems))
for name, lines in found.items():
    write(name, lines)
