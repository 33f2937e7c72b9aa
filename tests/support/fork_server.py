"""Imports RedBroker once, and runs a program in a fork for each request of tests/support/warm_python.py."""

import contextlib
import gc
import importlib
import json
import os
import pkgutil
import runpy
import socket
import sys
import time
import types
from typing import Any

PACKAGES = ("app", "broker", "client", "engine", "features.jobs", "features.streams")
NOT_THESE = ("redbroker.engine.memory", "redbroker.app.testing")
MODULES = (
    *(
        "redbroker.cli.application",
        "redbroker.cli.serve",
        "redbroker.cli.voter",
        "redbroker.cli.worker",
        "redbroker.base.logs",
        "redbroker.metrics",
    ),
    *("anyio._backends._asyncio", "confluent_kafka.admin", "encodings.idna", "structlog", "uvloop"),
)
VOTER = "redbroker.features.quorum"


def import_all() -> None:
    for package in PACKAGES:
        path = importlib.import_module(f"redbroker.{package}").__path__
        for module in pkgutil.walk_packages(path, f"redbroker.{package}."):
            if not module.name.startswith(NOT_THESE) and not module.name.endswith("__main__"):
                importlib.import_module(module.name)
    for name in MODULES:
        importlib.import_module(name)
    importlib.import_module("tests.support.lua_files").all_scripts()


def serve(requests: socket.socket) -> tuple[dict[str, Any], list[int]]:
    """Return in each fork, with its request, when the process of the test has adopted it."""
    with requests:
        while True:
            request, descriptors, _, _ = socket.recv_fds(requests, 1 << 20, 6)
            if not request:
                os._exit(0)
            if not (between := os.fork()):
                between = os.getpid()
                if os.fork():
                    os._exit(0)
                while os.getppid() == between:
                    time.sleep(0.001)
                return json.loads(request), descriptors
            for each in descriptors:
                os.close(each)
            os.waitpid(between, 0)


def enter(request: dict[str, Any], reply: int, net: int, mnt: int, *streams: int) -> None:
    """Do what `subprocess.Popen` does in its child. Tests of faults have namespaces of their own."""
    for name, namespace in (("net", net), ("mnt", mnt)):
        if not os.path.samestat(os.stat(namespace), os.stat(f"/proc/self/ns/{name}")):
            os.setns(namespace)
        os.close(namespace)
    for number, stream in enumerate(streams):
        os.dup2(stream, number)
        os.close(stream)
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    if request["start_new_session"]:
        os.setsid()
    if request["process_group"] is not None:
        os.setpgid(0, request["process_group"])
    if request["group"] is not None:
        os.setregid(request["group"], request["group"])
    os.write(reply, b"%d" % os.getpid())
    os.close(reply)


def run(option: str, program: str, *arguments: str) -> None:
    """Do what `python -m` or `python -c` does."""
    sys.orig_argv = [sys.executable, option, program, *arguments]
    sys.argv = [option, *arguments]
    sys.modules["__main__"] = main = types.ModuleType("__main__")
    if option == "-m":
        runpy._run_module_as_main(program)
    else:
        exec(compile(program, "<string>", "exec", dont_inherit=True), vars(main))


class Replaced(BaseException):
    """`redbroker voter` replaces itself by a smaller program. A fork has imported that one already."""


def execve(path: str, words: list[str], environment: dict[str, str], real: Any = os.execve) -> None:
    if words[1:] != ["-m", VOTER]:
        real(path, words, environment)
    os.environ.update(environment)
    del sys.modules[f"{VOTER}.__main__"]
    gc.enable()
    raise Replaced


if __name__ == "__main__":
    gc.disable()
    import_all()
    gc.freeze()  # a collection in a fork would copy all pages
    gc.enable()
    request, descriptors = serve(socket.socket(fileno=int(sys.argv[1])))
    enter(request, *descriptors)
    os.execve = execve
    with contextlib.suppress(Replaced):
        sys.exit(run(*request["words"]))
    run("-m", VOTER)
