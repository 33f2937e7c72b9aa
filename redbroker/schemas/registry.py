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
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar
from urllib.parse import unquote

from redbroker.base.errors import install_fix
from redbroker.base.timeouts import timeout

T = TypeVar("T")
LOGIN = re.compile(r"\A([^/]*://)(.*)@")
NEXT_URL = re.compile(r",\s*(?=https?://)", re.IGNORECASE)
CONTEXT = re.compile(r"(:\.[^:]*:)?")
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


class UnreadableError(UnavailableError):
    """The registry has a schema, but it cannot be used. That says nothing about a record."""


class RejectedError(ValueError):
    """The registry has responded that it does not have a schema, or does not accept it."""


class RefusedError(RejectedError):
    """It does not accept a schema. Its other servers would not either."""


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


@cache
def client_library() -> Any:
    """The package of Confluent's client, with the modules that a first request would import during its timeout."""
    package = library("confluent_kafka.schema_registry")
    with package.SchemaRegistryClient({"url": "http://127.0.0.1", "ssl.ca.location": False}):  # it does not connect
        return package


def mock_client(url: str | None = None) -> Any:
    """Return the registry in memory that has this URL; without one, a new registry."""
    if url not in MOCKS:
        config = {"url": "mock://", "ssl.ca.location": False}  # otherwise each one loads all CA certificates
        client = library("confluent_kafka.schema_registry").SchemaRegistryClient.new_client(config)
        return client if url is None else MOCKS.setdefault(url, client)
    return MOCKS[url]


def context_of(subject: str) -> str:
    """`:.shop:` for `:.shop:orders-value`; empty for the default context."""
    return CONTEXT.findall(subject)[0] or ""


class Registry:
    """One registry, with one URL or several. `name` is these without users and passwords.

    mock   the client of a registry in memory, to use instead of the URL
    """

    def __init__(self, url: str, timeout_s: float, mock: Any = None) -> None:
        self._timeout_s = timeout_s
        self.mock = mock
        self._configs: list[dict[str, Any]] = []
        for each in NEXT_URL.split(url):
            config: dict[str, Any] = dict(*self._configs[:1], url=LOGIN.sub(r"\1", each))  # httpx logs the URL
            if login := LOGIN.search(each):  # without one, it has that of the first URL
                user, _, password = login[2].partition(":")
                config["basic.auth.user.info"] = f"{unquote(user)}:{unquote(password)}"
            self._configs.append(config | {"timeout": timeout_s, "max.retries": 0})
        for config in self._configs:
            if config["url"].startswith("http://"):  # then each client need not read all certificates
                config["ssl.ca.location"] = False
        self.name = ",".join(each["url"] for each in self._configs)
        self._threads = threading.Semaphore(THREADS_MAX)

    async def call(self, work: Callable[[], T]) -> T:
        """Return the result of a function that uses `ask`. It runs in a thread that does not delay an exit."""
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
            async with timeout(REQUESTS * self._timeout_s * len(self._configs)):
                return await asyncio.wrap_future(result)
        except TimeoutError:
            raise self.unavailable("its response does not end") from None

    def ask(self, request: Callable[[Any], T]) -> T:
        """Return `request(client)` for the first URL at which it succeeds. It blocks.

        A schema is missing only if all say so: one server may not have a new one yet.
        """
        errors: list[Exception] = []
        for config in self._configs:
            try:
                with self._client(config) as client:
                    found = request(client)
            except RefusedError:
                raise
            except (RejectedError, UnavailableError) as error:
                errors.append(error)
            else:
                self._configs = [config, *(each for each in self._configs if each is not config)]
                return found
        raise max(errors, key=lambda error: isinstance(error, UnavailableError))

    @contextlib.contextmanager
    def _client(self, config: dict[str, Any]) -> Iterator[Any]:
        """A `SchemaRegistryClient`. Each exception in the block becomes `RejectedError` or `UnavailableError`.

        Only a registry's own error codes are rejections. A proxy's 404 is none, and neither is a wrong password.
        """
        package = library("confluent_kafka.schema_registry")
        try:
            if self.mock is not None or self.name.startswith("mock://"):
                yield self.mock or mock_client(self.name)
            else:
                with package.SchemaRegistryClient(config) as client:
                    yield client
        except (RejectedError, UnavailableError):
            raise
        except package.SchemaRegistryError as error:
            status = error.http_status_code
            code = error.error_code
            message = str(error.error_message)[:CAUSE_CHARS]
            if isinstance(code, int) and (code // 100 == status == 404 or (status in (409, 422) and code > 0)):
                raise (RefusedError if status != 404 else RejectedError)(message.rstrip(".")) from None
            raise self.unavailable(f"HTTP {status}: {message}") from None
        except Exception as error:
            raise self.unavailable(f"{type(error).__name__}: {str(error)[:CAUSE_CHARS]}") from None

    def written(self, id: int | str, subject: str | None = None) -> Written:
        """Return the schema with an id or a GUID. `subject`: where the registry looks first. It blocks."""
        context = context_of(subject or "")
        try:
            schema, subject = self.ask(partial(self._find, id, subject))
        except RefusedError as error:  # only a 404 says that the id is wrong
            raise UnreadableError(f"the registry does not return it: {error}") from None
        if _changes_values(schema):
            raise UnreadableError("it has rules that change values, such as encryption. These are not supported")
        if schema.schema_type == "PROTOBUF":
            try:  # only protoc can read the text
                return self.ask(
                    lambda client: _whole(client, _by_id(id, subject, "serialized", client), context, "serialized")
                )
            except (UnavailableError, RejectedError):  # Karapace fails if the file imports another one
                return Written("PROTOBUF", schema.schema_str, {})
        if not schema.references:
            return Written(schema.schema_type or "AVRO", schema.schema_str, {})
        try:
            return self.ask(lambda client: _whole(client, schema, context, None))
        except RejectedError as error:
            raise UnreadableError(f"a schema that it refers to is missing: {error}. Fix: restore it") from None

    def _find(self, id: int | str, subject: str | None, client: Any) -> tuple[Any, str | None]:
        """The schema, and with which subject it is found. With the record-name strategies, it has another one."""
        for each in dict.fromkeys([subject, context_of(subject or "") or None]):
            try:
                return _by_id(id, each, None, client), each
            except library("confluent_kafka.schema_registry").SchemaRegistryError as error:
                if error.http_status_code != 404:
                    raise
                missing = error
        is_empty = False
        with contextlib.suppress(Exception):  # a user may lack the right to list them
            is_empty = not self.name.startswith("mock://") and client.get_subjects() == []
        raise (
            self.unavailable("it has no schemas at all. Fix: restore them, or correct the URL") if is_empty else missing
        )

    def unavailable(self, why: str) -> UnavailableError:
        """The error that names this registry."""
        return UnavailableError(f"The schema registry {self.name} is unavailable ({why})")


def _by_id(id: int | str, subject: str | None, form: str | None, client: Any) -> Any:
    if isinstance(id, str) and not hasattr(client, "get_schema_by_guid"):
        raise UnreadableError("this confluent-kafka cannot request a GUID. Fix: upgrade this package")
    schema = client.get_schema(id, subject, form) if isinstance(id, int) else client.get_schema_by_guid(id, form)
    if not isinstance(schema.schema_str, str):
        raise TypeError("the response contains no schema")
    return schema


def _changes_values(schema: Any) -> bool:
    """Whether the writer has applied a rule that readers must undo."""
    rules = {} if schema.rule_set is None else schema.rule_set.to_dict()
    return any(
        each.get("kind") == "TRANSFORM" and each.get("mode") == "WRITEREAD" and not each.get("disabled")
        for each in (*(rules.get("domainRules") or ()), *(rules.get("encodingRules") or ()))
    )


def _whole(client: Any, schema: Any, context: str, form: str | None) -> Written:
    """A schema with its references. These are in its context, unless they name another one."""
    found: dict[str, str] = {}
    seen: set[str] = set()

    def text_of(one: Any, context: str) -> str:
        for each in one.references or ():
            if each.name not in seen:
                seen.add(each.name)
                if len(seen) > REFERENCES_MAX:
                    raise UnreadableError(f"it has more than {REFERENCES_MAX:,} references")
                subject = each.subject if context_of(each.subject) else context + each.subject
                found[each.name] = text_of(
                    client.get_version(subject, each.version, True, form).schema, context_of(subject)
                )
        if not isinstance(one.schema_str, str):
            raise TypeError("the response contains no schema")
        return one.schema_str

    return Written(schema.schema_type or "AVRO", text_of(schema, context), found)
