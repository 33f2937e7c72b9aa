"""Write the lists of what the manual shows: `python -m tests.interface`. It prints what is gone or has changed."""

import contextlib
import io

from tests.interface.lists import LISTS, broken, write

with contextlib.redirect_stdout(io.StringIO()), contextlib.redirect_stderr(io.StringIO()):  # logs
    lines_by_list = {name: list(generate()) for name, generate in LISTS.items()}
problems = [problem for name, lines in lines_by_list.items() for problem in broken(name, lines)]
for name, lines in lines_by_list.items():
    write(name, lines)
if problems:
    print(*problems, "Add what users must do about these to CHANGELOG.md.", sep="\n")
