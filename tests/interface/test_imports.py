"""Importing RedBroker changes nothing for the rest of a program, except that log formats can name its fields."""

import json

import pytest

from tests.support.programs import run_program

pytestmark = pytest.mark.slow


IMPORTS = """
import redbroker, redbroker.blocking, redbroker.pytest_plugin
from redbroker import *
from redbroker.blocking import *
"""

LIBRARIES = f"""
import json, sys
{IMPORTS}
print(json.dumps([name for name in sys.modules if not name.startswith(("redbroker", "__"))]))
"""

CHANGES = f"""
import asyncio, atexit, concurrent.futures.thread as pools, contextlib, gc, importlib, json, logging, os, signal, sys
import threading, warnings

for name in json.loads(sys.argv[1]):  # what libraries do at their import is not RedBroker's
    with contextlib.suppress(ImportError):
        importlib.import_module(name)

def state():
    classes = [each for each in vars(logging).values() if isinstance(each, type)]
    loggers = {{"": logging.root, **logging.root.manager.loggerDict}}
    return {{
        **{{f"{{each.__name__}}.{{name}}": id(it) for each in (logging, *classes) for name, it in vars(each).items()}},
        **{{
            f"logger {{name}}": repr((each.level, each.handlers, each.filters, each.propagate, each.disabled))
            for name, each in loggers.items() if isinstance(each, logging.Logger) and not name.startswith("redbroker")
        }},
        **{{f"signal {{each}}": repr(signal.getsignal(each)) for each in signal.valid_signals()}},
        "blocked signals": repr(signal.pthread_sigmask(signal.SIG_BLOCK, [])),
        "imports": repr((sys.meta_path, sys.path_hooks, sys.path)),
        "hooks": repr((sys.excepthook, sys.unraisablehook, threading.excepthook, sys.get_asyncgen_hooks())),
        "warnings": repr(warnings.filters),
        "garbage collector": repr((gc.isenabled(), gc.get_threshold(), gc.get_freeze_count())),
        "environment": repr(os.environ),
        "threads": (threading.active_count(), len(pools._threads_queues)),
    }}

def in_child():
    reading, writing = os.pipe()
    if (child := os.fork()) == 0:
        os.write(writing, json.dumps(state()).encode())
        os._exit(0)
    os.close(writing)
    with open(reading) as file:
        found = json.load(file)
    os.waitpid(child, 0)
    return found

def states():
    return state(), pool.submit(in_child).result()

warnings.simplefilter("ignore")  # of forks in a process with threads
pool, at_exit, register = pools.ThreadPoolExecutor(1), [], atexit.register
pool.submit(in_child).result()
before = states()
atexit.register = lambda function: at_exit.append(function) or function
{IMPORTS}
exec(sys.argv[2])
atexit.register = register
for function in at_exit:
    function()
pairs = zip(before, states())
print(json.dumps([sorted(key for key in old | new if old.get(key) != new.get(key)) for old, new in pairs]))
"""


def test_imports_change_only_log_formats_also_in_a_child_process_and_at_the_exit() -> None:
    libraries = run_program(LIBRARIES)
    assert json.loads(run_program(CHANGES, libraries, "")) == [["PercentStyle.format"], ["PercentStyle.format"]]
    with_app, _ = json.loads(run_program(CHANGES, libraries, "redbroker.RedBroker()"))
    assert with_app == ["Logger.makeRecord", "PercentStyle.format"]
