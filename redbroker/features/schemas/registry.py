"""Sends requests to a schema registry, with the client of confluent-kafka.

Each request runs in a thread, with a client of its own. Requests are rare, and so nothing belongs to an event loop or
to the process before a fork. Even creating a client would block the event loop: it reads all certificates.
"""

import asyncio
import contextlib
import re
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from functools import cache, partial
from typing import TYPE_CHECKING, Any, NamedTuple
from urllib.parse import unquote

from redbroker.app.calls.untraced import untraced
from redbroker.base.secret import Secret, format_origin
from redbroker.features.schemas.libraries import explain_missing_extra
from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.parsers import NEXT_URL

if TYPE_CHECKING:
    from confluent_kafka.schema_registry import SchemaRegistryClient, SchemaRegistryError

LOGIN = re.compile(r"\A([^/]*://)(.*)@")
CONTEXT = re.compile(r"(:\.[^:]*:)?")
THREADS_MAX = 32
"""A thread stays for as long as a registry sends its response byte by byte."""
REQUESTS_PER_CALL = 4
"""A call may take as long as this many requests. It needs several for a schema with references."""
REFERENCES_MAX = 1_000
CAUSE_CHARS_MAX = 500
MOCKS: dict[str, Any] = {}
"""The registries in the memory of this process, by URL."""


class UnavailableError(Exception):
    """The registry has given no valid response. That says nothing about a record or a schema."""


class UnreadableError(UnavailableError):
    """The registry has a schema, but it cannot be used. That says nothing about a record."""


class RejectedError(ValueError):
    """The registry has responded that it does not have a schema, or does not accept it."""


class SchemaRefusedError(RejectedError):
    """The registry does not accept a schema. Its other servers would not either."""


class WriterSchema(NamedTuple):
    """The schema that a record was written with.

    `references` has the schemas that it needs, by name. Each one comes after those that it needs itself.
    """

    format: str
    text: str
    references: dict[str, str]


@cache
def import_client_library() -> None:
    """Import Confluent's client. Raises ImportError, with the fix, if it is not installed.

    This creates one client, so that the first request need not import further modules during its timeout.
    """
    with explain_missing_extra():
        from confluent_kafka.schema_registry import SchemaRegistryClient
    with SchemaRegistryClient({"url": "http://127.0.0.1", "ssl.ca.location": False}):  # it does not connect
        pass


def get_mock_client(url: str | None = None) -> Any:
    """Return the client of the in-memory registry with this URL, which is created at its first use.

    Without a URL, return the client of a new, empty registry that is not shared.
    """
    if url in MOCKS:
        return MOCKS[url]
    with explain_missing_extra():
        from confluent_kafka.schema_registry import SchemaRegistryClient
    config = {"url": "mock://", "ssl.ca.location": False}  # otherwise each one loads all CA certificates
    client = SchemaRegistryClient.new_client(config)
    if url is None:
        return client
    return MOCKS.setdefault(url, client)  # another thread may have been faster


def extract_context(subject: str) -> str:
    """Return the context with which a subject begins: `:.shop:` for `:.shop:orders-value`. Empty if it has none."""
    return CONTEXT.findall(subject)[0] or ""


def _build_client_configs(urls: str, timeout_s: float) -> list[dict[str, Any]]:
    """Return a client's config for each of the comma-separated URLs. A URL without a login gets that of the first."""
    configs: list[dict[str, Any]] = []
    for url in NEXT_URL.split(urls):
        config = dict(configs[0]) if configs else {}
        config["url"] = Secret(LOGIN.sub(r"\1", url))  # without the login, because httpx logs the URL
        if login := LOGIN.search(url):
            user, _, password = login[2].partition(":")
            config["basic.auth.user.info"] = Secret(f"{unquote(user)}:{unquote(password)}")
        configs.append(config | {"timeout": timeout_s, "max.retries": 0})
    for config in configs:
        if config["url"].startswith("http://"):  # then each client need not read all certificates
            config["ssl.ca.location"] = False
    return configs


class Registry:
    """A client for one schema registry, which can have several servers: `url` may be a comma-separated list.

    name   the hosts and ports, for messages. For a registry in memory, its URL
    mock   the client of an in-memory registry, to use instead of the URLs
    """

    def __init__(self, url: str, timeout_s: float, mock: Any = None) -> None:
        self._timeout_s = timeout_s
        self.mock = mock
        self._configs = _build_client_configs(url, timeout_s)
        origins = ",".join(format_origin(config["url"]) for config in self._configs)
        self.name = url if url.startswith("mock://") else origins
        self._thread_slots = threading.Semaphore(THREADS_MAX)

    async def run_in_thread[T](self, work: Callable[[], T]) -> T:
        """Run a function that sends blocking requests in a new thread, and return its result.

        Raises `UnavailableError` if too many threads are running, or if the function takes too long. After such a
        timeout the thread keeps running, but as a daemon it does not delay the exit of the process.
        """
        if not self._thread_slots.acquire(blocking=False):
            raise self.make_unavailable_error(f"{THREADS_MAX} requests wait for it")
        result: Future[T] = Future()
        result.set_running_or_notify_cancel()  # now a timeout cannot cancel it, so the thread can always set it

        def run() -> None:
            try:
                with untraced():
                    result.set_result(work())
            except Exception as error:
                result.set_exception(error)
            finally:
                self._thread_slots.release()

        try:
            threading.Thread(target=run, name="redbroker-schemas", daemon=True).start()
        except RuntimeError as error:
            self._thread_slots.release()
            raise self.make_unavailable_error(str(error)) from None
        try:
            async with asyncio.timeout(REQUESTS_PER_CALL * self._timeout_s * len(self._configs)):
                return await asyncio.wrap_future(result)
        except TimeoutError:
            raise self.make_unavailable_error("its response does not end") from None

    def send_request[T](self, request: Callable[[Any], T]) -> T:
        """Call `request(client)` for each server of the registry until one succeeds, and return its result. It blocks.

        The server that succeeds is tried first next time. If none does, this raises `UnavailableError` if any server
        was unavailable, and else `RejectedError`. So a schema only counts as missing if all servers say so: a single
        one may not have a new schema yet. `SchemaRefusedError` is raised at once, because the other servers would
        refuse the schema, too.
        """
        errors: list[Exception] = []
        for config in self._configs:
            try:
                with self._open_client(config) as client:
                    response = request(client)
            except SchemaRefusedError:
                raise
            except (RejectedError, UnavailableError) as error:
                errors.append(error)
            else:
                other_configs = [other for other in self._configs if other is not config]
                self._configs = [config, *other_configs]
                return response
        outages = [error for error in errors if isinstance(error, UnavailableError)]
        raise outages[0] if outages else errors[0]

    @contextlib.contextmanager
    def _open_client(self, config: dict[str, Any]) -> Iterator[SchemaRegistryClient]:
        """Yield a `SchemaRegistryClient`. Each exception in the block becomes `RejectedError` or `UnavailableError`."""
        with explain_missing_extra():
            from confluent_kafka.schema_registry import SchemaRegistryClient, SchemaRegistryError
        try:
            if self.mock is not None or self.name.startswith("mock://"):
                yield self.mock or get_mock_client(self.name)
            else:
                with SchemaRegistryClient(config) as client:
                    yield client
        except RejectedError, UnavailableError:
            raise
        except SchemaRegistryError as error:
            raise self._translate_error(error) from None
        except Exception as error:
            raise self.make_unavailable_error(f"{type(error).__name__}: {str(error)[:CAUSE_CHARS_MAX]}") from None

    def _translate_error(self, error: SchemaRegistryError) -> Exception:
        """Return the `RejectedError` or `UnavailableError` for an HTTP error of Confluent's client.

        An error counts as a rejection only if it has one of the registry's own error codes. Anything else, such as a
        proxy's 404 or a wrong password, says nothing about the schema, so the registry counts as unavailable.
        """
        status = error.http_status_code
        code = error.error_code
        message = str(error.error_message)[:CAUSE_CHARS_MAX]
        if isinstance(code, int):
            if status == 404 and code // 100 == 404:  # such as 40403, "schema not found"
                return RejectedError(message.rstrip("."))
            if status in (409, 422) and code > 0:  # the schema is incompatible (409) or invalid (422)
                return SchemaRefusedError(message.rstrip("."))
        return self.make_unavailable_error(f"HTTP {status}: {message}")

    def fetch_schema(self, schema_id: int | str, subject: str | None = None) -> WriterSchema:
        """Request the schema with an id or a GUID, and its references. It blocks.

        The registry looks in `subject` first. Raises `RejectedError` if it does not know the id, `UnreadableError` if
        the schema cannot be used, and `UnavailableError` for other failures.
        """
        context = extract_context(subject or "")
        try:
            schema, subject = self.send_request(partial(self._find_schema, schema_id, subject))
        except SchemaRefusedError as error:  # only a 404 says that the id is wrong
            raise UnreadableError(f"the registry does not return it: {error}") from None
        if _changes_values(schema):
            raise UnreadableError("it has rules that change values, such as encryption. These are not supported")
        if schema.schema_type == "PROTOBUF":

            def fetch_serialized(client: SchemaRegistryClient) -> WriterSchema:
                """Request the compiled form of the schema and its references, because only protoc reads the source."""
                serialized = _fetch_by_id(client, schema_id, subject, schema_format="serialized")
                return _fetch_with_references(client, serialized, context, schema_format="serialized")

            try:
                return self.send_request(fetch_serialized)
            except UnavailableError, RejectedError:
                # The registry Karapace cannot compile a file that imports another one. Fall back to the source.
                return WriterSchema("PROTOBUF", schema.schema_str, references={})
        if not schema.references:
            return WriterSchema(schema.schema_type or "AVRO", schema.schema_str, references={})
        try:
            return self.send_request(lambda client: _fetch_with_references(client, schema, context))
        except RejectedError as error:
            raise UnreadableError(f"a schema that it refers to is missing: {error}. Fix: restore it") from None

    def _find_schema(
        self, schema_id: int | str, subject: str | None, client: SchemaRegistryClient
    ) -> tuple[Any, str | None]:
        """Request a schema in `subject`, and if it is not there, in the whole context of that subject.

        The second attempt is needed because producers can name subjects after the record instead of the topic. Returns
        the schema, and the subject or context in which it was found (None for the default context).

        If it is not found, this raises the client's 404 error. But if the registry has no schemas at all, it has lost
        its data or is the wrong one, and this raises `UnavailableError`.
        """
        from confluent_kafka.schema_registry import SchemaRegistryError

        candidates = [subject]
        context = extract_context(subject or "") or None
        if context != subject:
            candidates.append(context)
        for candidate in candidates:
            try:
                return _fetch_by_id(client, schema_id, candidate), candidate
            except SchemaRegistryError as error:
                if error.http_status_code != 404:
                    raise
                not_found_error = error
        is_empty = False
        with contextlib.suppress(Exception):  # a user may lack the permission to list the subjects
            is_empty = not self.name.startswith("mock://") and client.get_subjects() == []
        if is_empty:
            raise self.make_unavailable_error("it has no schemas at all. Fix: restore them, or correct the URL")
        raise not_found_error

    def make_unavailable_error(self, reason: str) -> UnavailableError:
        """Return an `UnavailableError` that names this registry and the reason."""
        return UnavailableError(f"The schema registry {self.name} is unavailable ({reason})")


def create_app_registry(settings: Settings, *, under_test: bool) -> Registry:
    """Return the registry for an app. Raises `SettingsError` if it has no URL for one.

    A test has a registry in memory: its own, unless a `mock://` URL names one.
    """
    url = settings.schema_registry_url
    timeout_s = settings.schema_registry_timeout_ms / 1000
    is_mock = url is not None and url.startswith("mock://")
    if url is None and not under_test:
        raise SettingsError(
            "A topic has a schema, so the app needs a schema registry. Fix: set REDBROKER_SCHEMA_REGISTRY_URL,"
            ' or RedBroker(…, schema_registry_url="https://…").'
        )
    if url is None or (under_test and not is_mock):
        return Registry("mock://", timeout_s, get_mock_client())
    return Registry(url, timeout_s, get_mock_client(url) if is_mock else None)


def _fetch_by_id(
    client: SchemaRegistryClient, schema_id: int | str, subject: str | None, schema_format: str | None = None
) -> Any:
    """Request a schema by its number, or by its GUID if the id is a string. A GUID needs no subject."""
    if isinstance(schema_id, int):
        schema = client.get_schema(schema_id, subject, schema_format)
    else:
        schema = client.get_schema_by_guid(schema_id, schema_format)
    if not isinstance(schema.schema_str, str):
        raise TypeError("the response contains no schema")
    return schema


def _changes_values(schema: Any) -> bool:
    """Return whether a schema has a rule that the writer applies and readers must undo, such as encryption."""
    rule_set = {} if schema.rule_set is None else schema.rule_set.to_dict()
    domain_rules = rule_set.get("domainRules") or ()
    encoding_rules = rule_set.get("encodingRules") or ()
    return any(
        rule.get("kind") == "TRANSFORM" and rule.get("mode") == "WRITEREAD" and not rule.get("disabled")
        for rule in (*domain_rules, *encoding_rules)
    )


def _fetch_with_references(
    client: SchemaRegistryClient, root: Any, root_context: str, schema_format: str | None = None
) -> WriterSchema:
    """Request all schemas that `root` refers to, also indirectly, and return `root` together with them.

    A context is a namespace of subjects in the registry, such as `:.shop:`. A reference is looked up in the context of
    the referring schema, unless its subject begins with a context. Raises `UnreadableError` if there are more than
    `REFERENCES_MAX` references.
    """
    text_by_name: dict[str, str] = {}
    seen_names: set[str] = set()

    def fetch_references(schema: Any, context: str) -> None:
        """Add the references of a schema to `text_by_name`, each after its own references."""
        for reference in schema.references or ():
            if reference.name in seen_names:
                continue
            seen_names.add(reference.name)
            if len(seen_names) > REFERENCES_MAX:
                raise UnreadableError(f"it has more than {REFERENCES_MAX:,} references")
            subject = reference.subject if extract_context(reference.subject) else context + reference.subject
            include_deleted = True
            referenced: Any = client.get_version(subject, reference.version, include_deleted, schema_format).schema
            fetch_references(referenced, extract_context(subject))
            text_by_name[reference.name] = referenced.schema_str
        if not isinstance(schema.schema_str, str):
            raise TypeError("the response contains no schema")

    fetch_references(root, root_context)
    return WriterSchema(root.schema_type or "AVRO", root.schema_str, text_by_name)
