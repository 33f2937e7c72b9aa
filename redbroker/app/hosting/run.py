"""`app.run()`: runs an instance in an event loop of its own, until a signal or a failure."""

import asyncio
import atexit
import contextlib
import gc
import inspect
import logging
import threading
from collections.abc import Collection

from redbroker.app.hosting.disabled_loggers import enable_own_loggers
from redbroker.app.hosting.django_setup import set_up_django
from redbroker.app.hosting.host import Host
from redbroker.app.hosting.probes import with_probes
from redbroker.base.background import start_own_task
from redbroker.base.stop_signals import handle_stop_signals

log = logging.getLogger(__name__)

NOTHING_TO_RUN = (
    "The app has nothing to run: no handler, stream, or function of a queue. Fix: import the modules that declare them,"
    " and start it with `redbroker run MODULE:APP`. With Django, set DJANGO_SETTINGS_MODULE, and import them in"
    " AppConfig.ready()."
)
NO_FUNCTIONS = (
    "This process has no functions for these queues, so it does not run their jobs: %s. If it should, import the"
    " modules that declare the functions; with Django, in AppConfig.ready()."
)


async def _log_idle_queues(host: Host) -> None:
    """Name the queues whose functions this process may have forgotten. It is no warning, because that is a guess."""
    if not host.declared.has_work:  # the log says so already
        return
    idle_queues = [queue.options for queue in host.declared.queues.values() if not queue.workers]
    # Without a type of values, a queue is usually for job functions, and even their sender has to import those.
    if names := [queue.name for queue in idle_queues if queue.value_type is bytes]:
        log.info(NO_FUNCTIONS, ", ".join(names))
    if typed_queues := [queue for queue in idle_queues if queue.value_type is not bytes]:
        from redbroker.app.hosting.idle_queues import find_forgotten_queues

        async for name in find_forgotten_queues(host, typed_queues):
            log.info(NO_FUNCTIONS, name)


def run(host: Host, http: str | None, queues: Collection[str] | None) -> None:
    """Run the app in a new event loop until SIGTERM or SIGINT, or until a runner fails: then raise its error.

    `http` is the address for probes and metrics, and `queues` limits the jobs that run. Raises RuntimeError if an event
    loop runs in this thread already.
    """
    declared = host.declared
    set_up_django(declared)
    enable_own_loggers()
    instance = host.new_instance(declared.check_queue_names(queues))
    instance.owns_event_loop = True

    async def run_until_ended() -> None:
        with contextlib.ExitStack() as stack:
            # Handle signals only from when the runners start. Until then, a signal interrupts the start.
            instance.on_work = lambda: stack.enter_context(handle_stop_signals(instance.supervisor.ended.set))
            await host.start(instance)
            if not declared.has_work:
                level = logging.INFO if declared.hooks.process else logging.WARNING  # a hook may do the work itself
                log.log(level, NOTHING_TO_RUN)
            idle_queue_watch = start_own_task(_log_idle_queues(host))
            if threading.current_thread() is threading.main_thread():
                gc.collect()
                # Exempt all existing objects from garbage collection. They are mostly imported code, which lives until
                # the end, and each scan of them would take 50 ms.
                gc.freeze()
                atexit.register(gc.unfreeze)  # otherwise Python would not flush the program's open files
            try:
                await instance.supervisor.ended.wait()
            finally:
                idle_queue_watch.cancel()
                await host.instance.stop(instance.supervisor.failure)
        instance.supervisor.raise_if_failed()

    async def main() -> None:
        async with instance.forked():  # fork before the HTTP server starts its thread
            host.after_fork()
            await with_probes(host, http, run_until_ended)

    main_coroutine = main()
    try:
        asyncio.run(main_coroutine)
    except RuntimeError:
        # If `main` has begun, the error is the app's own. Otherwise `asyncio.run` has refused to run it.
        if inspect.getcoroutinestate(main_coroutine) != inspect.CORO_CREATED:
            raise
        main_coroutine.close()
        raise RuntimeError(
            "An event loop runs in this thread already, as in Jupyter. Fix: `async with app:`, or run the app in"
            " another thread with threading.Thread(target=app.run).start()."
        ) from None
