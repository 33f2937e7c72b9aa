"""Decodes records by the id of their schema. It requests each schema once."""

import contextlib
import time
from collections.abc import Callable
from itertools import islice
from typing import Any, NamedTuple
from uuid import UUID

from redbroker.features.schemas.registry import Registry, RejectedError, UnreadableError, WriterSchema
from redbroker.features.schemas.schema import Reader
from redbroker.wire.schema_ids import ID_MAGIC, read_id_prefix

UNKNOWN_RETRY_S = 5.0
"""After this time, an id that the registry did not know is requested again."""
UNKNOWN_MAX = 10_000
RECENT_IDS = 3
RECENT_S = 600.0
"""After `RECENT_IDS` unknown ids in this time, no further one is waited for. Other data can begin with a zero, too."""


class _Failure(NamedTuple):
    """Why a schema could not be loaded, and when."""

    reason: str
    failed_s: float


class ReaderCache:
    """Caches a decoder for each schema id. `load` waits for the registry, and `read` never does.

    The caches are keyed by prefix: the magic byte and the schema id with which a key or value begins.

    build_reader   builds the decoder for a schema. It is called in a thread, once per schema
    subject        the subject of the records. It selects the registry's context, and each context has its own ids
    lag_s          how long a new schema may take to reach all servers of the registry. For this time, an unknown id
                   counts as a failure of the registry, and not as an error of the record
    """

    def __init__(
        self,
        registry: Registry,
        build_reader: Callable[[WriterSchema], Reader],
        now_s: Callable[[], float] = time.monotonic,
        subject: str | None = None,
        lag_s: float = 0,
    ) -> None:
        self._registry = registry
        self._build_reader = build_reader
        self._now_s = now_s
        self._subject = subject
        self._lag_s = lag_s
        # All three are by prefix.
        self._readers: dict[bytes, Callable[..., Any]] = {}
        self._failures: dict[bytes, _Failure] = {}  # the newest last
        self._wait_until_s: dict[bytes, float] = {}  # for unknown ids that the registry may still get

    def needs_loading(self, data: Any) -> bool:
        """Return whether `load` must be called for a key or value before `read`.

        That is so if it has a schema id whose schema is not loaded, unless loading has failed within `UNKNOWN_RETRY_S`.
        """
        if not isinstance(data, bytes):
            return False
        prefix = read_id_prefix(data)
        if not prefix or prefix in self._readers:
            return False
        failure = self._failures.get(prefix)
        return failure is None or self._now_s() - failure.failed_s > UNKNOWN_RETRY_S

    async def load(self, data: bytes) -> bool:
        """Request the schema of a key or value, and cache its decoder. Return False if the registry does not have it.

        Raises `UnavailableError` if the registry fails, may not have the id yet, or has lost schemas that it had.
        """
        prefix = read_id_prefix(data)
        schema_id = parse_id(prefix)
        try:
            self._readers[prefix] = await self._registry.run_in_thread(lambda: self._fetch_reader(schema_id))
        except RejectedError as error:  # the registry does not know the id
            if self._should_wait_for(prefix):
                raise self._registry.make_unavailable_error(f"it does not know the id {schema_id} yet") from None
            if self._lag_s and self._readers:
                # Before blaming the record, make sure that the registry still has schemas that it returned earlier.
                newest_prefixes = list(self._readers)[-RECENT_IDS:]
                await self._registry.run_in_thread(lambda: self._check_registry_has_any(newest_prefixes))
            self.give_up(data, f"is not in the registry {self._registry.name}: {error}")
            return False
        self._failures.pop(prefix, None)
        self._wait_until_s.pop(prefix, None)
        return True

    def give_up(self, data: bytes, reason: str) -> None:
        """Note that the schema of a key or value cannot be loaded, so that `read` raises with this reason.

        The schema is requested again after `UNKNOWN_RETRY_S`.
        """
        prefix = read_id_prefix(data)
        self._failures.pop(prefix, None)  # so that it becomes the newest
        self._wait_until_s.pop(prefix, None)
        if len(self._failures) >= UNKNOWN_MAX:
            oldest_prefix = next(iter(self._failures))
            del self._failures[oldest_prefix]
        self._failures[prefix] = _Failure(reason, self._now_s())

    def read(self, data: bytes, **options: bool) -> Any:
        """Decode a key or value. Raises if its schema is not loaded, or if it does not match that."""
        prefix = read_id_prefix(data)
        reader = self._readers.get(prefix)
        if reader is not None:
            return reader(data[len(prefix) :], **options)
        if not prefix:
            raise ValueError("it does not begin with the magic byte 0 and a schema id")
        failure = self._failures.get(prefix)
        reason = "is not loaded" if failure is None else failure.reason
        raise ValueError(f"its schema {parse_id(prefix)} {reason}")

    def _check_registry_has_any(self, loaded_prefixes: list[bytes]) -> None:
        """Raise `UnavailableError` if the registry has none of these schemas, which it has returned before. It blocks.

        A registry that has lost its data calls every id unknown. So its response must not be taken as proof that a
        record has a wrong id.
        """
        for prefix in loaded_prefixes:
            with contextlib.suppress(RejectedError):
                self._registry.fetch_schema(parse_id(prefix), self._subject)
                return
        raise self._registry.make_unavailable_error("it has lost schemas that it had. Fix: restore them")

    def _should_wait_for(self, prefix: bytes) -> bool:
        """Return whether to keep waiting for a schema id that the registry does not know.

        A new schema may not have reached all servers of the registry yet. So this returns True for `lag_s` seconds from
        the first call for an id.

        There is no wait if this id was given up before, or if `RECENT_IDS` others were within `RECENT_S`. The topic
        then probably has data that only happen to begin with the magic byte, and each record would cause a wait.
        """
        now_s = self._now_s()
        if prefix not in self._wait_until_s:
            newest_failures = islice(reversed(self._failures.values()), RECENT_IDS)
            recent_failures = [failure for failure in newest_failures if now_s - failure.failed_s < RECENT_S]
            if prefix in self._failures or len(recent_failures) == RECENT_IDS:
                return False
            self._wait_until_s[prefix] = now_s + self._lag_s
        return now_s < self._wait_until_s[prefix]

    def _fetch_reader(self, schema_id: int | str) -> Reader:
        """Request a schema, and build its decoder. Raises `UnreadableError` if it cannot be used. It blocks."""
        try:
            written = self._registry.fetch_schema(schema_id, self._subject)
        except UnreadableError as error:
            reason = str(error)
        else:
            try:
                return self._build_reader(written)
            except ImportError:
                raise
            except Exception as error:
                reason = str(error) if isinstance(error, ValueError) else f"{type(error).__name__}: {error}"
        raise UnreadableError(f"The schema {schema_id} of the registry {self._registry.name} cannot be used ({reason})")


def parse_id(prefix: bytes) -> int | str:
    """Return the schema id after the magic byte: a number if this byte is 0, and else a GUID."""
    if prefix[0] == ID_MAGIC:
        return int.from_bytes(prefix[1:])
    return str(UUID(bytes=prefix[1:]))
