"""Sends requests to a schema registry, with the client of confluent-kafka.

Each request runs in a thread, with a client of its own. Requests are rare, and so nothing belongs to an event loop or
to the process before a fork. Even creating a client would block the event loop: it reads all certificates.
"""

from __future__ import annotations

import asyncio
import contextlib
import importlib
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from typing import Any, NamedTuple, TypeVar
from urllib.parse import unquote

from redbroker.errors import install_fix
from redbroker.timeouts import timeout

__all__ = ["Registry", "RejectedError", "UnavailableError", "Written", "library", "mock_client"]

T = TypeVar("T")
LOGIN = re.compile(r"(?<=://)(.*)@")
THREADS_MAX = 32
"""A thread stays for as long as a registry sends its response byte by byte."""
REQUESTS = 4
"""A call may take as long as so many requests. It needs several for a schema with references."""
REFERENCES_MAX = 1_000
CAUSE_CHARS = 500
MOCKS: dict[str, Any] = {}
"""The registries in the memory of this process, by URL."""


class UnavailableError(Exception):
    """The registry has not responded as one. That says nothing about a record or a schema."""


class RejectedError(ValueError):
    """The registry has responded that it does not have a schema, or does not accept it."""


class Written(NamedTuple):
    """The schema that a record was written with. `references`: those that it needs, by name, each after its own."""

    format: str
    text: str
    references: dict[str, str]


def library(name: str) -> Any:
    """Import a module of the extra `schemas`. Raises ImportError with the command that installs it."""
    try:
        return importlib.import_module(name)
    except ImportError as error:
        raise ImportError(f"Schemas need further packages ({error}). Fix: {install_fix('schemas')}") from error


def mock_client(url: str | None = None) -> Any:
    """Return the registry in memory that has this URL; without one, a new registry."""
    if url not in MOCKS:
        client = library("confluent_kafka.schema_registry").SchemaRegistryClient.new_client({"url": "mock://"})
        return client if url is None else MOCKS.setdefault(url, client)
    return MOCKS[url]


class Registry:
    """One registry. `name` is its URL without user and password.

    mock   the client of a registry in memory, to use instead of the URL
    """

    def __init__(self, url: str, timeout_s: float, mock: Any = None) -> None:
        self.name, self._timeout_s, self.mock = LOGIN.sub("", url), timeout_s, mock
        self._config = {"url": self.name, "timeout": timeout_s, "max.retries": 0}  # httpx logs the URL
        if login := LOGIN.search(url):
            user, _, password = login[1].partition(":")
            self._config["basic.auth.user.info"] = f"{unquote(user)}:{unquote(password)}"
        self._threads = threading.Semaphore(THREADS_MAX)

    async def call(self, work: Callable[[], T]) -> T:
        """Return the result of a function that uses `client`. It runs in a thread that does not delay an exit."""
        if not self._threads.acquire(blocking=False):
            raise self.unavailable(f"{THREADS_MAX} requests wait for it")
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()

        def run() -> None:
            try:
                result.set_result(work())
            except Exception as error:
                result.set_exception(error)
            finally:
                self._threads.release()

        try:
            threading.Thread(target=run, name="redbroker-schemas", daemon=True).start()
        except RuntimeError as error:
            self._threads.release()
            raise self.unavailable(str(error)) from None
        try:
            async with timeout(REQUESTS * self._timeout_s):
                return await asyncio.wrap_future(result)
        except TimeoutError:
            raise self.unavailable("its response does not end") from None

    @contextlib.contextmanager
    def client(self) -> Iterator[Any]:
        """A `SchemaRegistryClient`. Each exception in the block becomes `RejectedError` or `UnavailableError`.

        Only a registry's own error codes are rejections. A proxy's 404 is none, and neither is a wrong password.
        """
        package = library("confluent_kafka.schema_registry")
        try:
            if self.mock is not None or self.name.startswith("mock://"):
                yield self.mock or mock_client(self.name)
            else:
                with package.SchemaRegistryClient(self._config) as client:
                    yield client
        except RejectedError:
            raise
        except package.SchemaRegistryError as error:
            status, code, message = error.http_status_code, error.error_code, str(error.error_message)[:CAUSE_CHARS]
            if isinstance(code, int) and (code // 100 == status == 404 or (status in (409, 422) and code > 0)):
                raise RejectedError(message.rstrip(".")) from None
            raise self.unavailable(f"HTTP {status}: {message}") from None
        except Exception as error:
            raise self.unavailable(f"{type(error).__name__}: {str(error)[:CAUSE_CHARS]}") from None

    def written(self, id: int) -> Written:
        """Return the schema with an id. It blocks."""
        with self.client() as client:
            schema = client.get_schema(id)
            if schema.schema_type != "PROTOBUF":
                return _with_references(client, schema, None)
        try:
            with self.client() as client:  # the first one would return the text again, which only protoc can read
                return _with_references(client, client.get_schema(id, fmt="serialized"), "serialized")
        except (UnavailableError, RejectedError):  # Karapace fails if the file imports another one
            return Written("PROTOBUF", schema.schema_str, {})

    def unavailable(self, why: str) -> UnavailableError:
        """The error that names this registry."""
        return UnavailableError(f"The schema registry {self.name} is unavailable ({why})")


def _with_references(client: Any, schema: Any, form: str | None) -> Written:
    found: dict[str, str] = {}
    seen: set[str] = set()

    def text_of(one: Any) -> str:
        for each in one.references or ():
            if each.name not in seen:
                seen.add(each.name)
                if len(seen) > REFERENCES_MAX:
                    raise RejectedError(f"it has more than {REFERENCES_MAX:,} references")
                found[each.name] = text_of(client.get_version(each.subject, each.version, True, form).schema)
        if not isinstance(one.schema_str, str):
            raise TypeError("the response contains no schema")
        return one.schema_str

    return Written(schema.schema_type or "AVRO", text_of(schema), found)
