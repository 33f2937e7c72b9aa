"""The permissions of RedBroker's Redis user: the rules of an ACL, and the check of all commands at the start.

Scripts run with the permissions of their caller. If one is missing, Redis stops the script there, and what it has written
stays. So each process asks for all permissions before its first script runs.

There are three users. Workers can read the users and ACLs of the Kafka port, in keys that begin with `rb-security:`.
Apps that use the SDK cannot. For these two, CONFIG GET is not allowed, because it returns the passwords of the Redis
server. Voters select masters: they need it, and other powerful commands, but read no records.
"""

from __future__ import annotations

import re
from functools import cache
from typing import TYPE_CHECKING, Any, cast

from redbroker.base.errors import ErrorCode
from redbroker.engine.keys import MetaKeys, copies_key
from redbroker.engine.redis.checks import Finding, check_version
from redbroker.engine.redis.probes import Probes, harmless, is_refusal, try_each
from redbroker.engine.redis.reply_errors import ACL, ENABLE, translate
from redbroker.engine.redis.service.service import PROBE
from redbroker.engine.scripts import all_scripts, script
from redbroker.engine.storage import Storage, StorageError, parse_info

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import RedisStorage
    from redbroker.settings.config import Settings

COMMANDS = (
    "EVAL", "EVALSHA", "WAIT", "PING", "INFO", "TIME",
    "GET", "SET", "HGET", "HSET", "HDEL", "HEXISTS", "HGETALL", "HKEYS", "HLEN", "HMGET", "HRANDFIELD",
    "XRANGE", "ZRANGE", "SSUBSCRIBE", "SUNSUBSCRIBE",
    "LLEN", "RPUSH", "LTRIM", "UNLINK", "ZADD", "ZREM", "ZRANGEBYSCORE",
)  # fmt: skip
"""What Python code sends, besides the commands in scripts. The last line is for stream tasks (`commit_task.lua`)."""
CLUSTER = ("ASKING", "CLUSTER SLOTS", "CLUSTER INFO")
"""What a Redis Cluster needs, too."""
OPTIONAL = (
    "SCRIPT LOAD",
    "SELECT",
    "CLIENT SETNAME",
    "ROLE",
    "MEMORY USAGE",
    "CLUSTER SHARDS",
    "CLUSTER NODES",
    "HSCAN",
    "SCAN",
)
"""What a process can start without. Some managed services forbid these."""
CORE = {
    "EVAL", "EVALSHA", "WAIT", "GET", "HGET", "HMGET", "HSET", "XADD", "XRANGE", "SPUBLISH", "TIME", "cjson",
    "HGETALL", "HLEN", "HVALS", "ZRANGEBYSCORE", "ZREVRANGE",
}  # fmt: skip
"""Without one of these, no record can be stored or read. WAIT is needed only with replicas."""
CREATING = {"SET", "EXISTS", "HDEL", "HRANDFIELD", "LTRIM", "RPUSH", "ZADD", "ZREMRANGEBYRANK"}
"""A server needs these, too, for a new topic. A single user may do without."""
EXTRAS = {
    "MEMORY USAGE": "the memory of topics is not shown, and `redbroker memory` and `redbroker streams` fail",
    "SCAN": "`redbroker memory` and `redbroker streams` cannot find keys, so no stream can be reset",
    "HSCAN": "the tables of streams cannot be listed",
    "scripts that begin with #!lua": "the reason why a master rejects all writes is not shown",
}
"""What it costs if something optional is missing."""
COPY_LIST = f"%R~{copies_key().decode()}*"
"""The rule for the copy lists, which acks=all reads if there are voters. It needs ROLE, too."""
CONFIG_GET = "CONFIG GET"
VOTER = (
    "EVAL", "WAIT", "INFO", "HGET", "HMGET", "DEL", "WATCH", "MULTI", "EXEC", "ASKING", "READONLY", "REPLICAOF",
    "CLUSTER FAILOVER", "CLUSTER MYID", "CLUSTER NODES", "CLUSTER REPLICATE",
    "CONFIG GET", "CONFIG SET", "CONFIG REWRITE", "CLIENT KILL", "CLIENT PAUSE", "CLIENT UNPAUSE", "CLIENT SETNAME",
    "ACL USERS",
)  # fmt: skip
"""What voters and `redbroker cluster` send, besides the commands in `name_copies.lua`."""
CHECK = """
local found = {{}, {}, {}}
for _, command in ipairs(ARGV) do
  local words, list = {}, 1
  for word in string.gmatch(command, '%S+') do words[#words + 1] = word end
  for count = #words, 1, -1 do
    local known, allowed = pcall(redis.acl_check_cmd, unpack(words, 1, count))
    local problem = known and '' or tostring(type(allowed) == 'table' and allowed.err or allowed)
    if string.find(problem, 'Invalid command') then table.insert(found[3], command) end
    if known and not allowed then table.insert(found[list], command) end
    if not string.find(problem, 'Wrong number') then break end
    list = 2
  end
end
return found"""
"""Returns three lists of commands, and runs none: forbidden, forbidden with fewer arguments (newer servers check
their number), and unknown. Up to 0.7, a process started with those of the last two lists. So it still does.

`acl_check_cmd` crashes Redis 7.0 and Valkey 9.1 if EVALSHA or SET has no arguments. So each command has `ARGUMENTS`.
"""
ARGUMENTS = 5
KEYS = "all keys"
CALL = re.compile(r"redis\.p?call\(\s*'([A-Z]+)'")
SHOWN_MAX = 5


@cache
def script_commands() -> frozenset[str]:
    """The commands that scripts call."""
    return frozenset(name for each in all_scripts() for name in CALL.findall(each.source.decode()))


def acl_rules(prefix: str, *, worker: bool) -> str:
    """The rules of `ACL SETUSER` for the user of workers, or of apps. They keep the user's passwords."""
    keys = f"~{prefix}:* ~{prefix}-security:*" if worker else f"~{prefix}:*"
    allowed = sorted({*script_commands(), *COMMANDS, *CLUSTER, *OPTIONAL})
    return f"on resetkeys {keys} {COPY_LIST} resetchannels &{prefix}:* -@all {' '.join(map(_rule, allowed))}"


def voter_rules() -> str:
    """The same rules for the user of voters."""
    allowed = sorted({*VOTER, *CALL.findall(script("name_copies").source.decode())})
    return f"on resetkeys ~{copies_key().decode()}* resetchannels -@all {' '.join(map(_rule, allowed))}"


def voter_questions() -> list[str]:
    """The arguments of `CHECK` for the user of voters. Each begins with its command."""
    return [" ".join([name, *[copies_key().decode()] * ARGUMENTS]) for name in VOTER]


def _rule(command: str) -> str:
    return f"+{command.lower().replace(' ', '|')}"


async def check_permissions(opened: Storage, settings: Settings, *, thorough: bool = False) -> list[Finding]:
    """Try what is needed on each master. Raise `StorageError` if a right or one of `CORE` is missing; return the rest.

    Sets what `storage` knows about CONFIG. `thorough`: see `harmless`.
    """
    storage = cast("RedisStorage", opened)
    asked = questions(settings, cluster=storage.is_redis_cluster, voters=storage.keeps_in_sync)
    replicas = (
        max(each.replicas for each in storage.topology.masters) if settings.replicas is None else settings.replicas
    )

    def probes(key: bytes) -> Probes:
        return {
            "server": ("INFO", "server"),
            "crdt": ("INFO", "crdt"),
            "EVAL": ("EVAL", CHECK, 1, key, *asked),
            "identity": ("EVAL", PROBE, 1, key),
            **harmless(key, thorough=thorough),
            **({"WAIT": ("WAIT", 0, 1)} if replicas else {}),
        }

    found: list[Finding] = []
    for server, replies in (await try_each(storage, probes)).items():
        if isinstance(info := replies.pop("server", None), bytes):
            crdt = replies.get("crdt")
            check_version(server, parse_info(info) | (parse_info(crdt) if isinstance(crdt, bytes) else {}))
        problem = replies.pop("identity", None)
        errors = {name: str(reply) for name, reply in replies.items() if is_refusal(reply) and name != "crdt"}
        if errors.get("EVAL", "").startswith("NOPERM"):
            raise _lacks(server, ["+eval" if "'eval'" in errors["EVAL"] else f"~{settings.key_prefix}:*"])
        denied, shorter, unknown = ({asked[each] for each in part} for part in read_check(replies.get("EVAL")))
        storage.removes_config |= "CONFIG SET" in errors.keys() | unknown
        storage.reads_config &= CONFIG_GET not in denied | unknown
        storage.sets_config &= not storage.removes_config and "CONFIG SET" not in denied
        ignored = {CONFIG_GET, "CONFIG SET", *(() if replicas else ("WAIT",))}
        if missing_rules(denied, settings) or (shorter - ignored) & CORE:
            raise _lacks(server, missing_rules(denied | shorter, settings))
        reasons = {name: translate(text)[1].removesuffix(ACL).rstrip(". ") for name, text in errors.items()}
        reasons |= dict.fromkeys(unknown, "it does not know this command") | dict.fromkeys(shorter, "its user may not")
        for name, reason in reasons.items():
            fix = ACL.rstrip(".") if "user may not" in reason else ENABLE
            if name.split()[0] in CORE - ignored or name in CREATING & unknown:
                fix += ". With the setting replicas=0, acks=all means one copy" * (name == "WAIT")
                message = f"Redis at {server} does not run {name} ({reason}), which RedBroker needs; fix: {fix}."
                raise StorageError(ErrorCode.UNSUPPORTED_VERSION, message)
            if name not in ignored:
                loses = EXTRAS.get(name, "what needs it fails, and a script can stop halfway")
                sentence = f"Redis does not run {name} ({reason})"
                found.append(Finding("note" if name in EXTRAS else "risk", server, sentence, loses, fix))
        if not storage.service and (is_refusal(problem) or (problem and isinstance(problem, bytes))):
            raise _unsuitable(server, problem.decode() if isinstance(problem, bytes) else str(problem))
    if storage.service:
        found += await storage.service.check(storage, MetaKeys(settings.key_prefix).topics, settings.replicas)
    return found


def read_check(reply: Any) -> list[list[str]]:
    """The three lists in a reply to `CHECK`. They are empty if it has failed."""
    return [[each.decode() for each in part] for part in (reply if isinstance(reply, list) else [[]] * 3)]


def questions(settings: Settings, *, cluster: bool, voters: bool) -> dict[str, str]:
    """The arguments of `CHECK` that ask for all needed permissions, and the command or rule that each one is about."""
    needed = sorted({*script_commands(), *COMMANDS, *(CLUSTER if cluster else ())} - {*OPTIONAL})
    key = MetaKeys(settings.key_prefix).changes.decode()
    complete = {" ".join([name, *[key] * ARGUMENTS]): name for name in (*needed, CONFIG_GET, "CONFIG SET")}
    if voters:
        complete |= {"ROLE": "ROLE", " ".join(["HMGET", *[copies_key().decode()] * ARGUMENTS]): COPY_LIST}
    return complete | {f"EVAL 0 1 {key}": KEYS}


def missing_rules(missing: set[str], settings: Settings) -> list[str]:
    """The ACL rules that a user lacks, if these values of `questions` are forbidden. CONFIG is not needed."""
    if KEYS in missing:
        return [f"~{settings.key_prefix}:*"]
    if missing & {"SSUBSCRIBE", "SPUBLISH", "SUNSUBSCRIBE"} == {"SSUBSCRIBE", "SPUBLISH"}:  # the last needs no channel
        return [f"&{settings.key_prefix}:*"]
    return [name if name == COPY_LIST else _rule(name) for name in sorted(missing - {CONFIG_GET, "CONFIG SET"})]


def _unsuitable(server: str, problem: str) -> StorageError:
    return StorageError(
        ErrorCode.UNSUPPORTED_VERSION,
        f"Redis at {server} does not let scripts run INFO ({problem.rstrip('.')}). RedBroker needs this to detect"
        " records that a failover has lost; fix: start again, or use a service that docs/guides/redis.md names.",
    )


def _lacks(server: str, rules: list[str]) -> StorageError:
    more = f" and {len(rules) - SHOWN_MAX} more" if len(rules) > SHOWN_MAX else ""
    return StorageError(
        ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
        f"The Redis user of storage_url lacks permissions on {server}: {' '.join(rules[:SHOWN_MAX])}{more}."
        " `redbroker doctor --redis-acl worker` (or app) prints all that it needs.",
    )
