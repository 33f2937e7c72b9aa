"""A neighbour that uses each master as its cache, and keeps it at `maxmemory`."""

import contextlib
import itertools
import logging
import threading
from collections import Counter
from collections.abc import Iterator

import hiredis

from tests.support.servers import Server, wait_until
from tests.system.faults.world import World

log = logging.getLogger(__name__)

MAXMEMORY = 48 << 20
CACHE_OPTIONS = ("--maxmemory", str(MAXMEMORY), "--maxmemory-policy", "volatile-lru")
REWRITE_EARLY = ("--auto-aof-rewrite-min-size", "1mb", "--auto-aof-rewrite-percentage", "20")
"""A page takes few bytes in the append-only file. Without rewrites, a restart creates all pages of the run again."""
PAGE_BYTES = 50_000
PAGES_AT_ONCE = 20
PAUSE_S = 0.2
"""It replaces the whole cache every ten seconds. Redis evicts each key with an expiry that was not used meanwhile."""
TAGS = 64


@contextlib.contextmanager
def a_cache(world: World) -> Iterator[None]:
    """The block begins when all masters are full. It fails if the neighbour was not there until its end."""
    world.maxmemory = MAXMEMORY
    ended = threading.Event()
    numbers = itertools.count()
    stored = Counter[int]()

    def write(node: Server) -> None:
        """In a cluster, a master has only some of the tags. SETRANGE keeps files and replication small."""
        for tag in itertools.islice(numbers, TAGS):
            keys = [f"page:{{{tag}}}:{each}" for each in range(PAGES_AT_ONCE)]
            page = "redis.call('SETRANGE', key, ARGV[1], 'x') redis.call('EXPIRE', key, 3600)"
            script = f"for _, key in ipairs(KEYS) do {page} end"
            try:
                node.command("EVAL", script, len(keys), *keys, PAGE_BYTES, timeout_s=0.3)
            except (OSError, hiredis.ReplyError) as error:
                if str(error).startswith("MOVED") and node.command("ROLE", timeout_s=0.3)[0] == b"master":
                    continue
            else:
                stored[node.port] += PAGES_AT_ONCE
            return

    def keep_full() -> None:
        while not ended.wait(PAUSE_S):
            for node in world.storage.nodes:
                with contextlib.suppress(OSError, hiredis.ReplyError):
                    write(node)

    def is_full() -> bool:
        return all(int(each.info("used_memory")) > 0.9 * MAXMEMORY for each in world.masters())

    thread = threading.Thread(target=keep_full, daemon=True)
    thread.start()
    try:
        wait_until(lambda: all(int(each.info("evicted_keys")) for each in world.masters()), 120, "the cache is full")
        yield
        wait_until(is_full, 60, "the cache is still full")  # the last fault may have emptied it
        log.info("the neighbour has cached %d pages", stored.total())
    finally:
        ended.set()
        thread.join()
