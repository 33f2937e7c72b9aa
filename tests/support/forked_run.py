"""A plugin of pytest: with `--forks N`, the tests are collected once, and then run in N forks of this process.

With pytest-xdist, each process imports and collects all tests itself, which is a tenth of the work of CI.

Each fork takes the next group of tests from a queue, and sends its reports to the parent, which prints them. A group is
a file, whose tests share servers, or what the hook `pytest_get_group` names.
"""

from __future__ import annotations

import itertools
import multiprocessing
import multiprocessing.connection
import os
import sys
import traceback
import warnings
from collections.abc import Iterator
from multiprocessing.connection import Connection
from typing import Any, NoReturn

import pytest

Group = list[pytest.Item]


class Hooks:
    @pytest.hookspec(firstresult=True)
    def pytest_get_group(self, item: pytest.Item) -> str | None:
        """Return the name of a group whose tests run in one process. Without one, the file is the group."""


def pytest_addhooks(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.add_hookspecs(Hooks)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--forks", type=int, default=0, help="run the tests in this many forks, file by file")


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session: pytest.Session) -> bool | None:
    """Run all tests in forks. Otherwise return None, so that pytest runs them, or reports why it cannot."""
    config = session.config
    if not config.option.forks or config.option.collectonly or session.testsfailed:
        return None
    groups = split_into_groups(session)
    config._tmp_path_factory.getbasetemp()  # one folder for all forks, which only the parent removes
    next_group = multiprocessing.get_context("fork").Value("i", 0)
    sys.stdout.flush()
    pids = {}
    for _ in range(min(config.option.forks, len(groups))):
        reader, writer = multiprocessing.Pipe(duplex=False)
        pid = os.fork()
        if pid == 0:
            for connection in (reader, *pids):
                connection.close()  # so that a fork cannot send for ever to a parent that has ended
            run_fork(session, take_tests(groups, next_group), writer)
        writer.close()
        pids[reader] = pid
    Parent(session).report_all(pids, next_group)
    return True


def split_into_groups(session: pytest.Session) -> list[Group]:
    """Return the tests by group. The groups are in the order of their first tests."""
    groups: dict[str, Group] = {}
    for item in session.items:
        name = session.config.hook.pytest_get_group(item=item) or str(item.path)
        groups.setdefault(name, []).append(item)
    return list(groups.values())


def take_tests(groups: list[Group], next_group: Any) -> Iterator[pytest.Item]:
    """Yield the tests of one group after the other. `next_group` is an index that all forks share."""
    while True:
        with next_group.get_lock():
            index = next_group.value
            next_group.value += 1
        if index >= len(groups):
            return
        yield from groups[index]


def run_fork(session: pytest.Session, tests: Iterator[pytest.Item], parent: Connection) -> NoReturn:
    """Run tests and send their reports, and then end this process."""
    exit_code = 1
    try:
        detach_output(session.config)
        session.config.pluginmanager.register(Sender(session.config, parent))
        try:
            # After a test, pytest keeps the fixtures that the next one also needs.
            for item, next_item in itertools.pairwise(itertools.chain(tests, [None])):
                item.config.hook.pytest_runtest_protocol(item=item, nextitem=next_item)
                if session.shouldfail or session.shouldstop:
                    break
        finally:
            session._setupstate.teardown_exact(None)  # stops the servers, also after Ctrl-C
        exit_code = 0
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(exit_code)


def detach_output(config: pytest.Config) -> None:
    """Capture the output of tests in files of this process, and leave the terminal to the parent."""
    capture = config.pluginmanager.get_plugin("capturemanager")
    capture.stop_global_capturing()
    with open(os.devnull, "w") as nowhere:
        os.dup2(nowhere.fileno(), sys.stdout.fileno())
    capture.start_global_capturing()
    capture.suspend_global_capture()


class Sender:
    """The plugin of a fork. It sends each call of these hooks to the parent, as a name and arguments."""

    def __init__(self, config: pytest.Config, parent: Connection) -> None:
        self._config = config
        self._parent = parent

    def pytest_runtest_logstart(self, nodeid: str, location: Any) -> None:
        self._parent.send(("start", {"nodeid": nodeid, "location": location}))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        data = self._config.hook.pytest_report_to_serializable(config=self._config, report=report)
        self._parent.send(("report", data))

    def pytest_runtest_logfinish(self, nodeid: str, location: Any) -> None:
        self._parent.send(("finish", {"nodeid": nodeid, "location": location}))

    def pytest_warning_recorded(self, warning_message: warnings.WarningMessage, nodeid: str) -> None:
        text = f"{warning_message.category.__name__}: {warning_message.message}"
        self._parent.send(("warning", (text, warning_message.filename, warning_message.lineno, nodeid)))


class Parent:
    """Passes what the forks send to the hooks of this process."""

    def __init__(self, session: pytest.Session) -> None:
        self._session = session
        self._running: dict[Connection, str] = {}
        self._finished: set[str] = set()

    def report_all(self, pids: dict[Connection, int], next_group: Any) -> None:
        """Return when all forks have ended. Raise `session.Failed` if one has died, or a test has not run."""
        problems = []
        open_forks = list(pids)
        try:
            while open_forks:
                for fork in multiprocessing.connection.wait(open_forks):
                    try:
                        self._report(fork, *fork.recv())
                    except EOFError:
                        open_forks.remove(fork)
                if self._session.shouldfail:
                    next_group.value = len(self._session.items)
        finally:
            for fork, pid in pids.items():
                fork.close()
                _, status = os.waitpid(pid, 0)
                exit_code = os.waitstatus_to_exitcode(status)
                if exit_code != 0 or fork in self._running:
                    problems.append(f"a fork has ended with code {exit_code} in {self._running.get(fork, 'pytest')}")
        if missing := {item.nodeid for item in self._session.items} - self._finished:
            problems.append(self._session.shouldfail or f"{len(missing)} tests have not run")
        if problems:
            self._session.shouldfail = "; ".join(problems)
            raise self._session.Failed(self._session.shouldfail)

    def _report(self, fork: Connection, event: str, data: Any) -> None:
        config = self._session.config
        match event:
            case "start":
                self._running[fork] = data["nodeid"]
                config.hook.pytest_runtest_logstart(**data)
            case "report":
                report = config.hook.pytest_report_from_serializable(config=config, data=data)
                config.hook.pytest_runtest_logreport(report=report)
            case "finish":
                del self._running[fork]
                self._finished.add(data["nodeid"])
                config.hook.pytest_runtest_logfinish(**data)
            case "warning":
                text, filename, line, nodeid = data
                warning = warnings.WarningMessage(text, Warning, filename, line)
                arguments = {"warning_message": warning, "when": "runtest", "nodeid": nodeid, "location": None}
                config.hook.pytest_warning_recorded.call_historic(kwargs=arguments)
