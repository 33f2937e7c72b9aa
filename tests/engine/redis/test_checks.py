"""Each bad setting is found, with its level and a fix."""

import uuid
from dataclasses import replace

import pytest

from redbroker.engine.health.findings import Finding
from redbroker.engine.metadata.durability import Durability
from redbroker.engine.metadata.topic import Topic
from redbroker.engine.redis.checks import (
    check_server,
    check_topics,
    check_version,
    reword_without_config_set,
)
from redbroker.engine.storage import StorageError
from redbroker.settings.config import Settings
from redbroker.settings.kafka_configs.values import resolve_topic_defaults

GOOD_INFO = {"redis_version": "7.2.4", "connected_slaves": "1", "aof_enabled": "1", "aof_last_write_status": "ok"}
GOOD_CONFIG = {
    "maxmemory-policy": "noeviction",
    "appendonly": "yes",
    "appendfsync": "always",
    "no-appendfsync-on-rewrite": "no",
    "cluster-allow-replica-migration": "no",
    "cluster-require-full-coverage": "no",
    "cluster-replica-validity-factor": "10",
    "min-replicas-to-write": "0",
    "repl-timeout": "10",
    "repl-ping-replica-period": "2",
}


def findings(
    info: dict[str, str] | None = None, config: dict[str, str] | None = None, **settings: int
) -> list[Finding]:
    return check_server("a:1", GOOD_INFO | (info or {}), GOOD_CONFIG | (config or {}), Settings(**settings))


def test_a_server_with_good_settings_has_no_findings():
    assert findings() == []


@pytest.mark.parametrize(
    ("info", "config", "settings", "level", "text"),
    [
        ({}, {"maxmemory-policy": "allkeys-lru"}, {}, "risk", "maxmemory-policy is allkeys-lru"),
        ({}, {"maxmemory-policy": "volatile-ttl"}, {}, "note", "maxmemory-policy is volatile-ttl"),
        ({}, {"appendonly": "no"}, {}, "risk", "appendonly is no"),
        ({}, {"appendfsync": "no"}, {}, "risk", "appendfsync is no"),
        ({"cluster_enabled": "1"}, {"cluster-require-full-coverage": "yes"}, {}, "note", "all partitions stop"),
        ({}, {"appendfsync": "everysec"}, {}, "note", "appendfsync is everysec"),
        ({}, {"no-appendfsync-on-rewrite": "yes"}, {}, "risk", "no-appendfsync-on-rewrite is yes"),
        ({"aof_last_write_status": "err"}, {}, {}, "risk", "append-only file could not be written"),
        ({"cluster_enabled": "1", "cluster_state": "fail"}, {}, {}, "risk", "cluster_state is not ok"),
        ({"cluster_enabled": "1"}, {"cluster-allow-replica-migration": "yes"}, {}, "note", "replica-migration is yes"),
        ({}, {"appendfsync": "everysec"}, {}, "note", "may lack records acknowledged with acks=all"),
        ({}, {"repl-timeout": "60"}, {}, "note", "repl-timeout is 60"),
        ({}, {"repl-ping-replica-period": "10"}, {}, "note", "disconnect again and again"),
        ({"cluster_enabled": "1"}, {"cluster-replica-validity-factor": "0"}, {}, "note", "validity-factor is 0"),
        ({"connected_slaves": "0"}, {"min-replicas-to-write": "0"}, {}, "note", "there are no replicas"),
        ({}, {"min-replicas-to-write": "2"}, {}, "risk", "min-replicas-to-write is 2, and 1 replicas are connected"),
        ({}, {}, {"replicas": 2}, "risk", "1 of 2 replicas are connected"),
        ({}, {}, {"min_insync_replicas": 3}, "risk", "min_insync_replicas is 3, but there are 2 copies"),
        ({}, {}, {"min_insync_replicas": 1}, "risk", "min_insync_replicas is 1 of 2 copies"),
        ({"connected_slaves": "2"}, {}, {"replicas": 1}, "risk", "2 replicas are connected, and acks=all waits for 1"),
        ({"connected_slaves": "2"}, {}, {"replicas": 1, "min_insync_replicas": 2}, "risk", "is 2 of 3 copies"),
    ],
)
def test_a_bad_setting_is_one_finding(info, config, settings, level, text):
    [finding] = findings(info, config, **settings)
    assert finding.level == level
    assert text in str(finding)
    assert finding.fix in str(finding)
    assert finding.fix


def test_more_replicas_than_expected_are_a_risk_only_with_the_setting_replicas():
    two = GOOD_INFO | {"connected_slaves": "2"}
    assert check_server("a:1", two, GOOD_CONFIG, Settings(), replicas=1) == []
    [finding] = check_server("a:1", two, GOOD_CONFIG, Settings(replicas=1), replicas=1)
    assert (finding.level, finding.fix) == ("risk", "raise replicas")


@pytest.mark.parametrize(
    ("info", "settings", "how"),
    [
        ({"cluster_enabled": "1"}, Settings(), "CLUSTER FORGET on every node"),
        (
            {},
            Settings(storage_url="redis+sentinel://a:26379/main"),
            "SENTINEL RESET on every Sentinel, `DEL rb:{meta}:replicas`",
        ),
        ({}, Settings(storage_url="redis://a:6379", key_prefix="mine"), "`DEL mine:{meta}:replicas`"),
        ({}, Settings(replicas=2), "lower replicas"),
    ],
)
def test_the_fix_for_a_missing_replica_includes_how_to_remove_it(info, settings, how):
    [finding] = check_server("a:1", GOOD_INFO | info, GOOD_CONFIG, settings, replicas=2)
    assert finding.sentence == "1 of 2 replicas are connected"
    restart = "" if "cluster_enabled" in info else ", then restart all workers and apps"
    assert finding.fix == f"start the missing replicas; if they were removed: {how}{restart}"


def test_topics_that_need_more_copies_than_exist_are_one_risk():
    asked = {"c": "2", "a": "3", "b": "2"}
    topics = [Topic(name, uuid.uuid4(), 1, {"min.insync.replicas": copies}) for name, copies in asked.items()]
    assert check_topics(topics, Durability(Settings(), 2)) == []
    [finding] = check_topics(topics, Durability(Settings(), 1))
    assert (finding.level, finding.server) == ("risk", "topic a")
    assert "above the 2 copies" in finding.sentence
    assert check_topics(topics, Durability(Settings(), 0))[0].server == "topic a and 2 more"


def test_a_high_default_is_not_reported_as_a_config_of_topics():
    topics = [Topic("a", uuid.uuid4(), 1, {}, defaults=resolve_topic_defaults({"min.insync.replicas": "7"}, {}))]
    assert topics[0].min_insync_replicas == 7
    assert check_topics(topics, Durability(Settings(), 1)) == []
    [finding] = check_topics(topics, Durability(Settings(), 1), {"min.insync.replicas": "7"})
    assert finding.server == "broker configs"
    assert "redbroker cluster config --unset min.insync.replicas" in finding.fix


def test_a_broker_config_below_the_number_of_copies_is_a_risk():
    assert check_topics([], Durability(Settings(), 1), {"min.insync.replicas": "2"}) == []
    [finding] = check_topics([], Durability(Settings(), 1), {"min.insync.replicas": "1"})
    assert (finding.level, finding.sentence) == ("risk", "min.insync.replicas is 1 of 2 copies")
    [of_setting] = check_server("a:1", GOOD_INFO, GOOD_CONFIG, Settings(min_insync_replicas=1), replicas=1)
    assert all("writes stop while a copy is missing" in each.fix for each in (finding, of_setting))


def test_a_master_that_rejects_writes_must_accept_them_before_replicas_are_removed():
    config = GOOD_CONFIG | {"min-replicas-to-write": "1"}
    found = check_server("a:1", GOOD_INFO | {"connected_slaves": "0"}, config, Settings(), replicas=1)
    assert "`CONFIG SET min-replicas-to-write 0`, `DEL rb:{meta}:replicas`" in found[1].fix


def test_settings_about_replicas_are_checked_only_if_there_are_replicas():
    alone = findings({"connected_slaves": "0"}, {"min-replicas-to-write": "0", "repl-timeout": "60"})
    assert [finding.sentence for finding in alone] == ["there are no replicas"]


def test_replica_migration_matters_only_in_a_cluster():
    assert findings(config={"cluster-allow-replica-migration": "yes"}) == []


def test_without_config_get_the_settings_in_info_are_checked():
    info = GOOD_INFO | {"aof_enabled": "0", "maxmemory_policy": "allkeys-lfu"}
    found = check_server("a:1", info, None, Settings())
    assert [finding.level for finding in found] == ["risk", "risk", "note"]
    assert "CONFIG GET is forbidden" in str(found[-1])


@pytest.mark.parametrize("version", ["6.2.14", "5.0", ""])
def test_an_old_server_is_rejected_and_the_error_names_the_setting(version):
    with pytest.raises(StorageError, match=r"storage_url leads to a:1, which runs redis .*Redis 7\.0 or any Valkey"):
        check_version("a:1", {"redis_version": version})


@pytest.mark.parametrize("version", ["7.0.0", "7.0.15", "8.2.1", "10.0"])
def test_a_new_enough_server_is_accepted(version):
    check_version("a:1", {"redis_version": version})


def test_a_user_without_config_set_is_not_advised_to_turn_on_appendonly_by_a_restart() -> None:
    [found] = findings(config={"appendonly": "no"})
    finding = replace(found, sentence="other words")
    fix = reword_without_config_set(finding, managed=False, replicated=False).fix
    assert "administrator run CONFIG SET appendonly yes and CONFIG REWRITE" in fix
    assert "Redis starts empty" in fix
