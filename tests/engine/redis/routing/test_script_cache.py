"""The encoded beginning of a script call stays for as long as the call is repeated."""

from redbroker.engine.redis.resp import ScriptPrefix
from redbroker.engine.redis.routing.script_cache import ScriptCache
from redbroker.engine.scripts import script


def test_only_the_prefixes_that_are_used_between_two_sweeps_stay() -> None:
    cache = ScriptCache(database=0)
    read_state = script("read_state")
    used = ScriptPrefix(read_state, (b"used",), argument_count=2, slot=0)
    unused = ScriptPrefix(read_state, (b"unused",), argument_count=2, slot=0)
    cache.add_prefix(read_state, (b"used",), 2, used)
    cache.add_prefix(read_state, (b"unused",), 2, unused)

    for _ in range(2):
        cache.forget_unused()
        assert cache.reuse_prefix(read_state, (b"used",), 2) is used

    assert list(cache.prefixes.values()) == [used]
    assert cache.reuse_prefix(read_state, (b"unused",), 2) is None
