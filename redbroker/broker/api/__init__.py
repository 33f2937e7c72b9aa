"""The registry of Kafka APIs. Each module contains one API: its key, versions, permissions, field tables and handler.

Importing a module of this package registers its API. Workers import it for the first request, because most clients use
only a few APIs. `make docs` writes the module and the advertised versions of each API to `api_index.py`. A module looks
like this:

    API = api(
        key=42, name="DeleteGroups", versions="0-3", flexible="2+", resource_permissions=(Permission.DELETE_GROUP,),
        request=\"\"\"…\"\"\", response=\"\"\"…\"\"\",
    )
    Response, Result = API.Response, API.response.struct("results")

    @API
    async def delete_groups(request: Any, ctx: RequestContext) -> Any: ...

    @API.on_error
    def build_error_response(request: Any, error: KafkaError, version: int) -> Any: ...

If the response to a failed request is only an error code and a message, a module needs no `build_error_response`.
`redbroker.wire.schema` describes the field tables. Field names are Kafka's, in snake_case.

A feature can add APIs of its own: see `broker/extensions.py`. Clients import this module, too, so it must not import
the rest of the worker.
"""

import functools
import importlib
import pkgutil
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from redbroker.base.errors import KafkaError
from redbroker.broker.api_index import INDEX
from redbroker.broker.error_messages import format_error_message
from redbroker.broker.extensions import FeatureApi
from redbroker.engine.groups.errors import to_coordinator_error_code
from redbroker.security.permissions import Permission
from redbroker.wire import schema

if TYPE_CHECKING:
    from redbroker.broker.request_context import RequestContext

__all__ = [
    "APIS",
    "Api",
    "Codec",
    "ErrorFields",
    "api",
    "find_api",
    "find_api_key",
    "import_api",
    "load_core_apis",
]


Handler = Callable[[Any, "RequestContext"], Awaitable[Any]]
ErrorResponse = Callable[[Any, KafkaError, int], Any]

ErrorFields = tuple[tuple[str, Any], ...]
"""The fields of a struct that contain error codes: (name, ()), or (name of a list, the fields of its structs)."""

APIS: dict[int, Api] = {}
"""Every API whose module is imported, by its key."""

NEVER_FLEXIBLE = 1 << 15  # the first flexible version of an API that has none


class Codec(NamedTuple):
    """The compiled functions of one version: `decode(buf, pos) -> (request, pos)`, `encode(response, write)`."""

    decode: Callable[[Any, int], tuple[Any, int]]
    encode: Callable[[Any, Callable[[Any], Any]], None]
    flexible: bool


class Api:
    """One Kafka API. Used as a decorator, it registers the API with its handler.

    * `low` and `high`: the implemented versions. `advertised`: the range in ApiVersions. It may begin lower, because
      some clients use the lowest version to detect features.
    * `request_permission`: dispatch requires this permission before it calls the handler. `resource_field`: the field
      of the request with the name of the resource. Without it, the resource is the cluster.
    * `resource_permissions`: the handler requires these for each resource.
    * `delayable`: a request may wait for an event (Fetch, JoinGroup, SyncGroup). It is cancelled if its client
      disconnects. Requests of other APIs always run to their end.
    * `pipelined`: a request begins before the responses to earlier requests of this API are sent (Produce).
    * `coordinator`: the default error response has the codes that clients of a coordinator understand.
    * `has_records`: requests contain records, which are not decoded.
    * `fallback`: the version of the response if the request's version is not implemented. Without it, the
      connection is closed. `plain_header`: flexible versions have the response header v0. Only ApiVersions uses
      these two.
    """

    __slots__ = (
        "_codecs",
        "advertised",
        "coordinator",
        "delayable",
        "doc",
        "error_fields",
        "error_response",
        "fallback",
        "flexible",
        "handler",
        "has_records",
        "high",
        "key",
        "low",
        "name",
        "pipelined",
        "plain_header",
        "request",
        "request_permission",
        "resource_field",
        "resource_permissions",
        "response",
    )

    def __init__(
        self,
        key: int,
        name: str,
        versions: str,
        flexible: str | None,
        request: str,
        response: str,
        *,
        request_permission: Permission | None = None,
        resource_field: str | None = None,
        resource_permissions: Sequence[Permission] = (),
        advertised: str | None = None,
        delayable: bool = False,
        pipelined: bool = False,
        fallback: int | None = None,
        plain_header: bool = False,
        coordinator: bool = False,
    ) -> None:
        self.key = key
        self.name = name
        self.low, self.high = parse_version_range(versions)
        self.advertised = parse_version_range(advertised) if advertised else (self.low, self.high)
        self.flexible = int(flexible.rstrip("+")) if flexible else NEVER_FLEXIBLE
        self.request = schema.parse(request, f"{name}Request")
        self.response = schema.parse(response, f"{name}Response")
        self.request_permission = request_permission
        self.resource_field = resource_field
        self.resource_permissions = resource_permissions
        self.delayable = delayable
        self.pipelined = pipelined
        self.has_records = carries_records(self.request)
        self.error_fields = find_error_fields(self.response)
        self.fallback = fallback
        self.plain_header = plain_header
        self.coordinator = coordinator
        self.handler: Handler | None = None
        self.error_response: ErrorResponse | None = None
        if hasattr(self.Response, "error_code"):
            self.error_response = self.build_default_error_response
        self.doc = ""
        self._codecs: dict[int, Codec] = {}

    @property
    def Request(self) -> Any:
        """The class of the request. Every field has a default."""
        return self.request.cls

    @property
    def Response(self) -> Any:
        """The class of the response. `API.response.struct("topics.partitions")` returns a nested class."""
        return self.response.cls

    def __call__[H: Handler](self, handler: H) -> H:
        """Register this API with its handler, and return the handler. This is the decorator `@API`.

        The first line of the docstring of the handler's module becomes the description of the API in the docs.
        """
        if self.key in APIS:
            raise ValueError(f"Two modules claim API key {self.key}: {APIS[self.key].name} and {self.name}.")
        self.handler = handler
        module = sys.modules.get(handler.__module__)
        module_doc = module.__doc__ if module else None
        self.doc = (module_doc or "").strip().split("\n")[0]
        APIS[self.key] = self
        return handler

    def on_error[E: ErrorResponse](self, function: E) -> E:
        """Register the decorated function as the one that builds the response if a whole request fails.

        It is called with `(request, error, version)`, and replaces `build_default_error_response`. It may return None
        if the client expects no response (acks=0).
        """
        self.error_response = function
        return function

    def build_default_error_response(self, request: Any, error: KafkaError, version: int) -> Any:
        """Return a response with only the `error_code`, and the `error_message` if the response has this field."""
        code = to_coordinator_error_code(error) if self.coordinator else error.code
        response = self.Response(error_code=code)
        if hasattr(response, "error_message"):
            response.error_message = format_error_message(error)
        return response

    def get_codec(self, version: int) -> Codec:
        """Return the request decoder and the response encoder of one implemented version. Compile them on first use."""
        codec = self._codecs.get(version)
        if codec is None:
            flexible = version >= self.flexible
            codec = Codec(
                schema.get_decoder(self.request, version, flexible),
                schema.get_encoder(self.response, version, flexible),
                flexible,
            )
            self._codecs[version] = codec
        return codec


api = Api  # so that modules can write: API = api(key=…, …)


def carries_records(struct: schema.Struct) -> bool:
    """Return True if the struct, or a struct inside it, has a field of records."""
    return any(
        field.type == "records" or (field.struct is not None and carries_records(field.struct))
        for field in struct.fields
    )


ERROR_FIELD_NAMES = frozenset({"error_code", "partition_error_code"})
"""The fields that report a failure. `topic_config_error_code` is not among them: the topic was still created."""


def find_error_fields(struct: schema.Struct) -> ErrorFields:
    """Return the fields with error codes in the struct and in its lists of structs.

    Each item is `(name, ())` for an error code, or `(name, nested fields)` for a list of structs with error codes.
    """
    fields: list[tuple[str, Any]] = []
    for field in struct.fields:
        if field.name in ERROR_FIELD_NAMES:
            fields.append((field.name, ()))
        elif field.struct is not None and field.is_array:
            nested_fields = find_error_fields(field.struct)
            if nested_fields:
                fields.append((field.name, nested_fields))
    return tuple(fields)


def parse_version_range(versions: str) -> tuple[int, int]:
    """Return the lowest and the highest version of a range: (0, 2) for `"0-2"`, and (3, 3) for `"3"`."""
    low, _, high = versions.partition("-")
    return int(low), int(high or low)


def find_api(key: int, feature_apis: Mapping[int, FeatureApi]) -> Api | None:
    """Return the API with this key, or None if there is none. Import its module if this is its first request."""
    if key in INDEX:
        import_api(INDEX[key].module)
    elif key in feature_apis:
        feature_apis[key].load()
    return APIS.get(key)


@functools.cache
def find_api_key(name: str) -> int:
    """Return the key of the API with this name in `api_index.py`, without importing its module."""
    return next(key for key, entry in INDEX.items() if entry.module == name)


@functools.cache
def import_api(name: str) -> Api:
    """Import the module with this name in `api_index.py`, and return its API."""
    imported_api: Api = importlib.import_module(f"{__name__}.{name}").API
    return imported_api


def load_core_apis() -> None:
    """Import every module of this package."""
    for module in pkgutil.iter_modules(__path__):
        import_api(module.name)
