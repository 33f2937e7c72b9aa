"""`redbroker cluster config` and `redbroker config` change broker and group configs, without Java or a worker."""

import pytest

from redbroker.settings.kafka_configs.tables import RULES
from tests.support.command import as_json, command

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("storage")]


def test_broker_configs_apply_to_all_topics() -> None:
    assert command("topic", "create", "orders").code == 0
    assert "all have their defaults" in command("config").out
    changed = command("config", "--set", "log.retention.ms=2d", "--format", "json")
    assert changed.json == [{"config": "log.retention.ms", "value": "172800000"}]
    [row] = [row for row in as_json("topic", "config", "orders", "--all") if row["config"] == "retention.ms"]
    assert row["value"] == "172800000"
    assert as_json("config", "--unset", "log.retention.ms", "--dry-run") == []
    assert as_json("config") == changed.json
    assert as_json("config", "--unset", "log.retention.ms") == []


def test_a_group_has_configs_of_its_own() -> None:
    changed = command("config", "--group", "mails", "--set", "consumer.session.timeout.ms=1m", "--format", "json")
    assert changed.json == [{"config": "consumer.session.timeout.ms", "value": "60000"}]
    assert as_json("config", "--group", "mails") == changed.json
    assert as_json("config") == []


@pytest.mark.parametrize(
    ("words", "reason"),
    [
        ("--set min.insync.replica=1", "is not a broker config; did you mean min.insync.replicas?"),
        ("--set process.roles=broker", "cannot be changed by clients"),
        ("--set log.retention.hours=24", "Set log.retention.ms instead"),
        ("--set socket.request.max.bytes=1MB", "Change the setting frame_bytes_max"),
        ("--group mails --set foo=1", "foo is not a group config"),
        ("--unset log.retention.ms", "log.retention.ms is not set here"),
    ],
)
def test_a_wrong_name_changes_nothing(words: str, reason: str) -> None:
    result = command("config", *words.split())
    assert result.code == 1
    assert reason in result.err
    assert as_json("config") == []


def stored() -> dict[str, str]:
    return {row["config"]: row["value"] for row in as_json("config")}


def test_all_rules_are_shown_with_their_source_whatever_the_settings_of_the_command_are(monkeypatch) -> None:
    monkeypatch.setenv("REDBROKER_NUM_PARTITIONS", "7")
    words = "--set REDBROKER_OFFSETS_RETENTION_MINUTES=30d --set memory.refuse.share=90% --set log.retention.ms=1s"
    rows = command("cluster", "config", *words.split(), "--format", "json").json
    shown = {row["config"]: (row["value"], row["source"]) for row in rows}
    assert shown.keys() == {*RULES.values(), "log.retention.ms"}
    assert shown["num.partitions"] == ("4", "default")
    assert stored() == {"offsets.retention.minutes": "43200", "memory.refuse.share": "0.9", "log.retention.ms": "1000"}
    assert all(shown[name] == (value, "cluster") for name, value in stored().items())


WRONG_RULES = [
    ("num.partitions=0", "num.partitions = '0' is wrong: the minimum is 1"),
    ("offset.metadata.max.bytes=0", "apps with the SDK count deliveries"),
    ("num.partitions=", "expected a whole number"),
    ("group.share.isolation.level=all", "expected read_uncommitted or read_committed"),
    ("group.consumer.heartbeat.interval.ms=45s", "must be less than group.consumer.session.timeout.ms (45000)"),
    ("group.consumer.session.timeout.ms=10s", "does not fit the configs of the group slow"),
    ("group.min.session.timeout.ms=1h", "must not exceed group.max.session.timeout.ms"),
    ("memory.refuse.share=0.5", "memory.throttle.share (0.85) must not exceed memory.refuse.share (0.5)"),
    ("group.share.dlq.topic=orders", "must begin with errors.deadletterqueue.topic.name.prefix (dlq.)"),
    ("group.share.heartbeat.interval.ms=30d", "the maximum is 2147483647"),
]


def test_a_rule_that_is_wrong_or_contradicts_another_one_changes_nothing() -> None:
    assert command("config", "--group", "slow", "--set", "consumer.heartbeat.interval.ms=15s").code == 0
    for words, reason in WRONG_RULES:
        result = command("cluster", "config", "--set", "tier.upload.ms=1m", "--set", words)
        assert (result.code, stored()) == (1, {}), words
        assert reason in result.err, words


def test_a_file_is_loaded_and_the_output_can_be_loaded_again(tmp_path) -> None:
    file = tmp_path / "redbroker.toml"
    file.write_text('key_prefix = "other"\nnum_partitions = 12\n')
    assert "has another key_prefix than this command" in command("cluster", "config", "--load", str(file)).err
    file.write_text('storage_username = "secret"\nnum_partitions = 12\nauto_create_topics = false\n')
    rows = [line.split() for line in command("cluster", "config", "--load", str(file), "--dry-run").lines[3:]]
    assert rows == [
        ["auto.create.topics.enable", "true", "(default)", "false"],
        ["num.partitions", "4", "(default)", "12"],
    ]
    assert stored() == {}
    loaded = command("cluster", "config", "--load", str(file), "--set", "num.partitions=6", "--format", "json")
    assert loaded.err == "note: not loaded, because the cluster does not store them: storage_username\n"
    assert stored() == {"num.partitions": "6", "auto.create.topics.enable": "false"}
    file.write_text("num.partition=3")
    assert "did you mean num.partitions?" in command("cluster", "config", "--load", str(file)).err
    file.write_text("c2VjcmV0_UGFzc3dvcmQ==")
    assert "c2VjcmV0" not in command("cluster", "config", "--load", str(file)).err
    file.write_text(loaded.out)
    command("cluster", "config", "--unset", "num_partitions")
    assert command("cluster", "config", "--load", str(file), "--format", "json").json == loaded.json
