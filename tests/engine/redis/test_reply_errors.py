"""Errors of Redis become Kafka's error codes."""

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.redis.reply_errors import is_unknown, translate


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("OOM command not allowed when used memory > 'maxmemory'.", ErrorCode.KAFKA_STORAGE_ERROR),
        ("MISCONF Errors writing to the AOF file", ErrorCode.KAFKA_STORAGE_ERROR),
        ("NOREPLICAS Not enough good replicas to write.", ErrorCode.NOT_ENOUGH_REPLICAS),
        ("NOPERM this user has no permissions", ErrorCode.CLUSTER_AUTHORIZATION_FAILED),
        ("READONLY You can't write against a read only replica.", ErrorCode.NOT_LEADER_OR_FOLLOWER),
        ("ERR READONLY You can't write against a read only instance.", ErrorCode.NOT_LEADER_OR_FOLLOWER),
        ("ERR OOM command not allowed", ErrorCode.KAFKA_STORAGE_ERROR),
        ("CLUSTERDOWN Hash slot not served", ErrorCode.NOT_LEADER_OR_FOLLOWER),
        (
            "ERR Can not execute a write command 'hset' while the cluster is down and readonly",
            ErrorCode.NOT_LEADER_OR_FOLLOWER,
        ),
        ("ERR unknown command", ErrorCode.UNKNOWN_SERVER_ERROR),
        ("NONE is no rejection", ErrorCode.UNKNOWN_SERVER_ERROR),
        ("", ErrorCode.UNKNOWN_SERVER_ERROR),
    ],
)
def test_the_first_word_selects_the_kafka_code(text: str, code: ErrorCode) -> None:
    assert translate(text)[0] is code


@pytest.mark.parametrize(
    ("text", "unknown"),
    [
        ("ERR backend is switching", True),
        ("PROXY upstream timed out", True),
        ("ERR READONLY You can't write", False),
        ("ERR unknown command 'XADD'", False),
        ("WRONGTYPE Operation against a key holding the wrong kind of value", False),
        ("CROSSSLOT Keys in request don't hash to the same slot", False),
        ("ERR user_script:1: attempt to perform arithmetic on a table value", False),
        ("ERR The user executing the script can't access a key", False),
        ("UNKNOWN_TOPIC_ID stale worker", False),
        ("FENCED the copy list is of epoch 2, term 1", False),
    ],
)
def test_an_error_is_unknown_unless_it_has_a_code_or_would_come_again(text: str, unknown: bool) -> None:
    assert is_unknown(text) is unknown


def test_the_position_in_the_script_is_removed_from_errors() -> None:
    code, sentence = translate("UNKNOWN_TOPIC_ID stale worker script: 3f2a, on @user_script:1.")
    assert (code, sentence) == (ErrorCode.UNKNOWN_TOPIC_ID, "stale worker")
    _, sentence = translate("MISCONF Errors writing to the AOF file: No space left script: on @user_script:9.")
    assert sentence == "Redis returned an error: MISCONF Errors writing to the AOF file: No space left"


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("NOPERM this user has no permissions to run the 'set' command", "run SET"),
        ("NOPERM User u has no permissions to run the 'config|get' command", "run CONFIG GET"),
        ("NOPERM No permissions to access a key", "use a key that RedBroker needs"),
        (
            "ERR ACL failure in script: User u has no permissions to run the 'xadd' command script: on @user_script:1.",
            "run XADD",
        ),
        (
            "ERR The user executing the script can't run this command or subcommand script: b1, on @user_script:1.",
            "run a command in a script of RedBroker",
        ),
        (
            "ERR The user executing the script can't access at least one of the keys mentioned in the command"
            " arguments",
            "use a key that RedBroker needs",
        ),
    ],
)
def test_a_missing_right_is_named_with_the_command_that_prints_all(text: str, what: str) -> None:
    code, sentence = translate(text)
    assert code is ErrorCode.CLUSTER_AUTHORIZATION_FAILED
    assert sentence.startswith(f"The Redis user may not {what}. `redbroker doctor --redis-acl worker`")


def test_arguments_that_a_server_repeats_are_removed() -> None:
    assert "secret" not in translate("ERR unknown command 'XADD', with args beginning with: 'k' 'secret'")[1]


@pytest.mark.parametrize("text", ["NOSCRIPT No matching script. Please use EVAL.", "ERR Function not found"])
def test_a_missing_script_is_no_reason_to_repeat_other_scripts(text: str) -> None:
    assert not is_unknown(text)
