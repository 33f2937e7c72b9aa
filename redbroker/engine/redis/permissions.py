"""The permissions of RedBroker's Redis user: the rules of an ACL, and the check of all commands at the start.

Scripts run with the permissions of their caller. If one is missing, Redis stops the script there, and what it has
written stays. So each process asks for all permissions before its first script runs.

There are three users. Workers can read the users and ACLs of the Kafka port, in keys that begin with `rb-security:`.
Apps that use the SDK cannot. For these two, CONFIG GET is not allowed, because it returns the passwords of the Redis
server. Voters select masters: they need it, and other powerful commands, but read no records.
"""

import re
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from redbroker.base.errors import ErrorCode
from redbroker.engine.health.findings import Finding
from redbroker.engine.keys import MetaKeys, copies_key
from redbroker.engine.redis.checks import check_version
from redbroker.engine.redis.probes import Probes, build_harmless_probes, probe_masters
from redbroker.engine.redis.reply_errors import ACL_FIX, ENABLE_FIX, is_refusal, translate
from redbroker.engine.redis.service.service import INFO_PROBE
from redbroker.engine.storage import Argument, Storage, StorageError, parse_info

if TYPE_CHECKING:
    from redbroker.engine.redis.storage import ConfigAccess, RedisStorage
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
OPTIONAL_COMMANDS = (
    "SCRIPT LOAD",
    "SELECT",
    "CLIENT SETNAME",
    "ROLE",
    "MEMORY USAGE",
    "CLUSTER SHARDS",
    "CLUSTER NODES",
    "CLUSTER COUNTKEYSINSLOT",
    "HSCAN",
    "SCAN",
)
"""What a process can start without. Some managed services forbid these."""
CORE_COMMANDS = {
    "EVAL", "EVALSHA", "GET", "EXISTS", "HGET", "HMGET", "HSET", "HGETALL", "HVALS", "TIME", "cjson",
    "ZADD", "ZRANGEBYSCORE", "ZREVRANGE",
}  # fmt: skip
"""A process does not start without one of these, because it could neither store nor read records.

Without ZADD it could, but each new leader epoch would be stored only in part, and lost records could go unnoticed.
"""
RECORD_COMMANDS = {
    "WAIT": "writes with acks=all fail if they need a replica",
    "XADD": "no record can be stored",
    "XRANGE": "no record can be read",
    "SPUBLISH": "each write fails, although its records can be stored",
    "HLEN": "no topic can be created, and a partition remembers any number of producers until they expire",
}
"""What it costs if one of these is missing. A process starts, because it may only read or only write."""
COSTS_IF_MISSING = {
    "MEMORY USAGE": "the memory of topics is not shown, and `redbroker memory` and `redbroker streams` fail",
    "SCAN": "`redbroker memory` and `redbroker streams` cannot find keys, so no stream can be reset",
    "HSCAN": "the tables of streams cannot be listed",
    "scripts that begin with #!lua": "the reason why a master rejects all writes is not shown",
}
"""What it costs if something optional is missing."""
COPY_LIST_RULE = f"%R~{copies_key().decode()}*"
"""The rule for the copy lists, which acks=all reads if there are voters. It needs ROLE, too."""
CONFIG_GET = "CONFIG GET"
CONFIG_SET = "CONFIG SET"
PERMISSION_CHECK_SCRIPT = """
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
their number), and unknown. Those of the last two lists stop a process only if they are in `CORE_COMMANDS`.

`acl_check_cmd` crashes Redis 7.0 and Valkey 9.1 if EVALSHA or SET has no arguments. So each command has
`CHECK_ARGUMENTS` of them.
"""
CHECK_ARGUMENTS = 5
ALL_KEYS = "all keys"
"""Stands for the permission to use RedBroker's keys, among the names of commands."""
SCRIPT_COMMANDS = """
    DEL EXISTS EXPIRE GET HDEL HEXISTS HGET HGETALL HINCRBY HKEYS HLEN HMGET HRANDFIELD HSET HSETNX HVALS INFO LPOP
    LRANGE LTRIM PERSIST PEXPIRE RENAME RPUSH SET SPUBLISH TIME TTL UNLINK XADD XRANGE XREVRANGE XTRIM ZADD ZCARD ZCOUNT
    ZRANGE ZRANGEBYSCORE ZREM ZREMRANGEBYRANK ZREMRANGEBYSCORE ZREVRANGE ZREVRANGEBYSCORE ZSCORE
"""
"""The commands that scripts call. The ACLs of users list them, so add none. A test compares them with the files."""
COMMAND_IN_SCRIPT = re.compile(r"redis\.p?call\(\s*'([A-Z]+)'")
SHOWN_RULES_MAX = 5


class CheckResult(NamedTuple):
    """The commands in a reply to `PERMISSION_CHECK_SCRIPT`."""

    denied: set[str]
    denied_with_fewer_arguments: set[str]
    """Newer servers check the number of arguments, so these were asked for again with fewer."""
    unknown: set[str]


def format_acl_rules(prefix: str, *, worker: bool) -> str:
    """Return the rules of `ACL SETUSER` for the Redis user of workers, or of apps.

    Applying these rules to an existing user does not change its passwords.
    """
    keys = f"~{prefix}:* ~{prefix}-security:*" if worker else f"~{prefix}:*"
    commands = sorted({*SCRIPT_COMMANDS.split(), *COMMANDS, *CLUSTER, *OPTIONAL_COMMANDS})
    command_rules = " ".join(map(format_rule, commands))
    return f"on resetkeys {keys} {COPY_LIST_RULE} resetchannels &{prefix}:* -@all {command_rules}"


def format_check_request(command: str, key: str) -> str:
    """Return the argument of `PERMISSION_CHECK_SCRIPT` that asks Redis whether a command may run on `key`.

    It is the command, followed by `key` several times. The command is never run, so its arguments need not make sense.
    But it must have some, because the check crashes certain versions of Redis otherwise.
    """
    return " ".join([command, *[key] * CHECK_ARGUMENTS])


def format_rule(command: str) -> str:
    """Return the ACL rule that allows a command: `+cluster|slots` for CLUSTER SLOTS."""
    return f"+{command.lower().replace(' ', '|')}"


async def check_permissions(opened: Storage, settings: Settings, *, thorough: bool = False) -> list[Finding]:
    """Try on each master what RedBroker needs, and return findings for what is missing but not essential.

    Raises `StorageError` if a permission or one of `CORE_COMMANDS` is missing, or if a server is unsuitable. Updates
    `config_access` of the storage. With `thorough`, it also tries what only `redbroker doctor` checks.
    """
    storage = cast("RedisStorage", opened)
    requests = build_check_requests(settings, cluster=storage.is_redis_cluster, voters=storage.keeps_in_sync)
    replicas = settings.replicas
    if replicas is None:
        replicas = max(master.replicas for master in storage.topology.masters)
    unneeded = {CONFIG_GET, CONFIG_SET}
    if not replicas:
        unneeded.add("WAIT")

    def build_probes(key: bytes) -> Probes:
        probes: dict[str, Sequence[Argument]] = {
            "server": ("INFO", "server"),
            "crdt": ("INFO", "crdt"),
            "EVAL": ("EVAL", PERMISSION_CHECK_SCRIPT, 1, key, *requests),
            "identity": ("EVAL", INFO_PROBE, 1, key),
            **build_harmless_probes(key, thorough=thorough),
        }
        if replicas:
            probes["WAIT"] = ("WAIT", 0, 1)  # for 0 replicas and at most 1 ms, so it returns at once
        return probes

    findings: list[Finding] = []
    replies_by_master = await probe_masters(storage, build_probes)
    for server, replies in replies_by_master.items():
        findings += _check_master(storage, settings, server, replies, requests=requests, unneeded=unneeded)
    if storage.service:
        findings += await storage.service.check(storage, MetaKeys(settings.key_prefix).topics, settings.replicas)
    return findings


def _check_master(
    storage: RedisStorage,
    settings: Settings,
    server: str,
    replies: dict[str, Any],
    *,
    requests: Mapping[str, str],
    unneeded: set[str],
) -> list[Finding]:
    """Judge one master by its replies to the probes, and update `config_access` of the storage.

    Raises `StorageError` if the master cannot be used. `requests` maps each argument that was passed to
    `PERMISSION_CHECK_SCRIPT` to its command. `unneeded` are the commands that may be missing without a finding. The
    replies `server` and `crdt` are sections of INFO, and `identity` shows whether scripts may run INFO. `EVAL` is that
    of the permission check. The others are from commands that were simply tried.
    """
    server_info = replies.pop("server", None)
    crdt_info = replies.pop("crdt", None)
    info_probe_reply = replies.pop("identity", None)
    if isinstance(server_info, bytes):
        info = parse_info(server_info)
        if isinstance(crdt_info, bytes):
            info |= parse_info(crdt_info)
        check_version(server, info)

    errors = {name: str(reply) for name, reply in replies.items() if is_refusal(reply)}
    if errors.get("EVAL", "").startswith("NOPERM"):
        missing_rule = "+eval" if "'eval'" in errors["EVAL"] else f"~{settings.key_prefix}:*"
        raise _build_permissions_error(server, [missing_rule])
    result = read_check_reply(replies.get("EVAL"), requests)
    _update_config_access(storage.config_access, result, errors)
    # A command that could be checked only with fewer arguments stops the start only if it is essential.
    lacks_core_command = result.denied_with_fewer_arguments & CORE_COMMANDS
    if find_missing_rules(result.denied, settings) or lacks_core_command:
        all_denied = result.denied | result.denied_with_fewer_arguments
        raise _build_permissions_error(server, find_missing_rules(all_denied, settings))
    findings = _check_missing_commands(server, result, errors, unneeded)

    if not storage.service:  # a service does without INFO in scripts
        if is_refusal(info_probe_reply):
            raise _build_info_error(server, str(info_probe_reply))
        if info_probe_reply and isinstance(info_probe_reply, bytes):  # the probe returns the problem, or b""
            raise _build_info_error(server, info_probe_reply.decode())
    return findings


def _update_config_access(access: ConfigAccess, result: CheckResult, errors: Mapping[str, str]) -> None:
    """Update `access` if one master does not allow CONFIG GET or CONFIG SET.

    `result` is what Redis has reported about the user's permissions. `errors` has the error message of each command
    that was tried and refused. A server on which CONFIG SET is unavailable to any user counts as a managed service.
    """
    if CONFIG_SET in errors or CONFIG_SET in result.unknown:
        access.is_managed = True
    if CONFIG_GET in result.denied or CONFIG_GET in result.unknown:
        access.can_read = False
    if access.is_managed or CONFIG_SET in result.denied:
        access.can_set = False


def _check_missing_commands(
    server: str, result: CheckResult, errors: Mapping[str, str], unneeded: set[str]
) -> list[Finding]:
    """Return a finding for each command that a master does not run. Raise `StorageError` if one is essential.

    `errors` has the error messages of the commands that were tried and refused. `result` is what Redis has reported
    without running them. Commands in `unneeded` are left out. A missing command is only a note if RedBroker can do
    without it (`COSTS_IF_MISSING`).
    """
    reasons = {}
    forbidden_names = set()  # those that the ACL of the user forbids
    for name, error_message in errors.items():
        code, message = translate(error_message)
        reasons[name] = message.removesuffix(ACL_FIX).rstrip(". ")
        if code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED and name not in result.unknown:
            forbidden_names.add(name)
    forbidden_names.update(result.denied_with_fewer_arguments)
    reasons |= dict.fromkeys(result.unknown, "it does not know this command")
    reasons |= dict.fromkeys(result.denied_with_fewer_arguments, "its user may not")
    findings = []
    for name, reason in reasons.items():
        if name in unneeded:
            continue
        fix = ACL_FIX.rstrip(".") if name in forbidden_names else ENABLE_FIX
        command = name.split()[0]  # a probe can be named like "TIME in scripts"
        if command in CORE_COMMANDS:
            message = f"Redis at {server} does not run {name} ({reason}), which RedBroker needs; fix: {fix}."
            raise StorageError(ErrorCode.UNSUPPORTED_VERSION, message)
        if name == "WAIT":
            fix += ". With the setting replicas=0, acks=all means one copy"
        sentence = f"Redis does not run {name} ({reason})"
        if name in COSTS_IF_MISSING:
            findings.append(Finding("note", server, sentence, COSTS_IF_MISSING[name], fix))
        else:
            consequence = RECORD_COMMANDS.get(command, "what needs it fails, and a script can stop halfway")
            findings.append(Finding("risk", server, sentence, consequence, fix))
    return findings


def read_check_reply(reply: Any, requests: Mapping[str, str]) -> CheckResult:
    """Return the commands that a reply to `PERMISSION_CHECK_SCRIPT` reports. There are none if the script has failed.

    `requests` maps each argument of `PERMISSION_CHECK_SCRIPT` to the command or rule that it is about.
    """
    if not isinstance(reply, list):
        return CheckResult(set(), set(), set())

    def name_commands(arguments: list[bytes]) -> set[str]:
        return {requests[argument.decode()] for argument in arguments}

    denied, denied_with_fewer_arguments, unknown = reply
    return CheckResult(name_commands(denied), name_commands(denied_with_fewer_arguments), name_commands(unknown))


def build_check_requests(settings: Settings, *, cluster: bool, voters: bool) -> dict[str, str]:
    """Return the arguments of `PERMISSION_CHECK_SCRIPT` that ask for all needed permissions.

    Each is mapped to its command or rule.
    """
    commands = {*SCRIPT_COMMANDS.split(), *COMMANDS}
    if cluster:
        commands.update(CLUSTER)
    needed = sorted(commands.difference(OPTIONAL_COMMANDS))
    key = MetaKeys(settings.key_prefix).changes.decode()
    requests = {format_check_request(command, key): command for command in (*needed, CONFIG_GET, CONFIG_SET)}
    if voters:
        requests["ROLE"] = "ROLE"
        requests[format_check_request("HMGET", copies_key().decode())] = COPY_LIST_RULE
    # The script "0" with one key. This request is denied if the user may not access RedBroker's keys.
    requests[f"EVAL 0 1 {key}"] = ALL_KEYS
    return requests


def find_missing_rules(denied: set[str], settings: Settings) -> list[str]:
    """Return the ACL rules that a Redis user must get, so that the commands in `denied` are allowed.

    CONFIG GET and CONFIG SET are left out, because RedBroker works without them. If the user may not access RedBroker's
    keys or channels, many commands are denied for that one reason. Then only the rule for the keys, or for the
    channels, is returned.
    """
    if ALL_KEYS in denied:
        return [f"~{settings.key_prefix}:*"]
    # SUNSUBSCRIBE needs no permission for a channel. If only the other two are denied, that permission is missing.
    if {"SSUBSCRIBE", "SPUBLISH"} <= denied and "SUNSUBSCRIBE" not in denied:
        return [f"&{settings.key_prefix}:*"]
    missing = sorted(denied - {CONFIG_GET, CONFIG_SET})
    return [name if name == COPY_LIST_RULE else format_rule(name) for name in missing]


def _build_info_error(server: str, problem: str) -> StorageError:
    """Return the error for a server that does not let scripts run INFO."""
    return StorageError(
        ErrorCode.UNSUPPORTED_VERSION,
        f"Redis at {server} does not let scripts run INFO ({problem.rstrip('.')}). RedBroker needs this to detect"
        " records that a failover has lost; fix: start again, or use a service that docs/guides/redis.md names.",
    )


def _build_permissions_error(server: str, rules: list[str]) -> StorageError:
    """Return the error for a Redis user that lacks these ACL rules. It names only the first few."""
    more = f" and {len(rules) - SHOWN_RULES_MAX} more" if len(rules) > SHOWN_RULES_MAX else ""
    return StorageError(
        ErrorCode.CLUSTER_AUTHORIZATION_FAILED,
        f"The Redis user of storage_url lacks permissions on {server}: {' '.join(rules[:SHOWN_RULES_MAX])}{more}."
        " `redbroker doctor --redis-acl worker` (or app) prints all that it needs.",
    )
