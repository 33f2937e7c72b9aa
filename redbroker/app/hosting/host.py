"""Starts and replaces the instances of an app, in the event loop of the program or for other threads."""

import contextlib
from collections.abc import AsyncIterator, Callable, Collection, Iterator
from typing import TYPE_CHECKING, Any

from redbroker.app.declarations.declarations import Declarations
from redbroker.app.hosting.instance import Instance
from redbroker.app.sending.app_loop import AppLoop
from redbroker.app.sending.handler_call import count_as_send, waits_without_limit
from redbroker.app.wiring.connection import Connection

if TYPE_CHECKING:
    from redbroker.app.config import AppConfig


class Host:
    """Holds the declarations of `app`, and at most one instance that runs them.

    `is_shared`: the user has opened `connection`, and closes it.
    """

    def __init__(self, app: Any, config: AppConfig, connection: Connection, is_shared: bool) -> None:
        self.config = config
        self._connection = connection
        self._shared_connection = connection if is_shared else None
        # How long a blocking call retries to start the app. None selects the shorter default of `AppLoop`.
        patience_s = config.max_block_ms / 1000 if "max_block_ms" in config.model_fields_set else None
        self._has_own_limit = config.has_own_limit
        self.calls = AppLoop(self, patience_s, has_no_limit=self._has_no_limit, around_start=count_as_send)
        self.declared = Declarations(app, config, self.calls)
        self.instance = self.new_instance()
        """The instance that has started last. Before the first start, one that never runs."""
        self.after_fork: Callable[[], None] = lambda: None
        """`app.run()` calls this as soon as threads may start: after the fork for `own_process=True`, if any."""
        self.under_test = False
        self._is_lifespan = False
        self.test_snapshots: dict[object, list[tuple[bytes, int, bytes]]] = {}
        """The keys of Redis after the start of the last `app.test()`, with which the next one starts faster."""

    @property
    def connection(self) -> Connection:
        """The connection of the instance that starts, runs or stops. Otherwise the one for the next instance."""
        return self._connection if self.calls.claimed_loop is None else self.instance.connection

    @connection.setter
    def connection(self, connection: Connection) -> None:
        self._connection = connection

    def _has_no_limit(self) -> bool:
        """Return whether the caller's sends wait for the storage of this app without a time limit."""
        return waits_without_limit(self.connection.settings.storage_url, has_own_limit=self._has_own_limit)

    def new_instance(self, queues: Collection[str] | None = None) -> Instance:
        """Return an instance that has not started, with the app's connection. It runs the jobs of `queues`, or all."""
        return Instance(
            self.declared, self._connection, is_shared=self._connection is self._shared_connection, only_queues=queues
        )

    async def start(self, instance: Instance, *, only_sends: bool = False, for_thread: bool = False) -> None:
        """Start an instance in this event loop, and make it the current one.

        If blocking calls have started the app in a background thread, that instance is stopped first. Raises
        RuntimeError if any other instance runs. With `only_sends`, only broadcast handlers run. `for_thread` means
        that the caller is that background thread.
        """
        await self.calls.claim(for_thread=for_thread)
        self.instance = instance
        instance.is_lifespan = self._is_lifespan
        await instance.start(only_sends=only_sends, for_thread=for_thread)

    @contextlib.contextmanager
    def in_lifespan(self) -> Iterator[None]:
        """Mark the instances that start during the block as those of a web framework."""
        self._is_lifespan = True
        try:
            yield
        finally:
            self._is_lifespan = False

    @contextlib.asynccontextmanager
    async def only_sending(self, *, for_thread: bool = False) -> AsyncIterator[None]:
        """Run an instance without groups, jobs and streams during the block.

        `for_thread` means that it runs in the background thread that serves blocking calls. It then tries only once to
        reach Redis, because those calls repeat the start themselves.
        """
        if for_thread and self.under_test:
            raise RuntimeError(
                "A child process cannot send within `app.test()`, which stores all in the memory of its process. Fix:"
                " test it with a real server, as the pytest fixture `redbroker_storage` starts one."
            )
        if for_thread and self._shared_connection is not None:  # the user's connection works only in its own loop
            own_connection = Connection(self._shared_connection.settings, client_id=self._shared_connection.client_id)
            instance = Instance(self.declared, own_connection)
        else:
            instance = self.new_instance()
        instance.restarts_failed_runners = True
        await self.start(instance, only_sends=True, for_thread=for_thread)
        try:
            yield
            await self.instance.catch_up()  # after a start without Redis, a script waits for it before it ends
        finally:
            await self.instance.stop()

    def forget_parent(self) -> object:
        """Replace instance and connection in a child process after a fork, because those of the parent do not run here.

        Return the inherited ones. The caller must keep them, so that they are not garbage-collected.
        """
        inherited = self.instance, self._connection
        self._connection = Connection(self._connection.settings, client_id=self._connection.client_id)
        self._shared_connection = None
        self.instance = self.new_instance()
        self.declared.sender.instance = None
        self.declared.sender.late_start = None
        return inherited
