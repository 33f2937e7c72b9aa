"""Names and ids of topics."""

import re
import uuid

import pytest
from hypothesis import given
from hypothesis import strategies as st

from redbroker.base.errors import ErrorCode, KafkaError
from redbroker.engine.metadata.topic import Topic, check_name, new_topic_id
from redbroker.settings.kafka_configs.values import resolve_topic_defaults


@given(st.text(max_size=260) | st.from_regex(r"[A-Za-z0-9._-]{0,260}", fullmatch=True))
def test_topic_names_follow_kafkas_rules(name):
    legal = bool(re.fullmatch("[a-zA-Z0-9._-]{1,249}", name)) and name not in (".", "..")
    try:
        check_name(name)
    except KafkaError as error:
        assert error.code is ErrorCode.INVALID_TOPIC_EXCEPTION
        assert not legal
    else:
        assert legal


def test_topic_ids_do_not_look_like_options(monkeypatch):
    ids = [uuid.UUID(int=62 << 122), uuid.UUID(int=61 << 122)]
    monkeypatch.setattr(uuid, "uuid4", lambda: ids.pop(0))
    assert new_topic_id() == uuid.UUID(int=61 << 122)


TIERED = {"remote.storage.enable": "true", "retention.ms": "9", "retention.bytes": "90"}


@pytest.mark.parametrize(
    ("configs", "tiered", "copying", "local_ms", "local_bytes"),
    [
        (TIERED, True, True, 9, 90),
        (TIERED | {"local.retention.ms": "4", "local.retention.bytes": "-2"}, True, True, 4, 90),
        (TIERED | {"local.retention.ms": "-1", "local.retention.bytes": "0"}, True, True, -1, 0),
        (TIERED | {"local.retention.ms": "4", "remote.log.copy.disable": "true"}, True, False, 9, 90),
        (TIERED | {"local.retention.ms": "4", "remote.storage.enable": "false"}, False, False, 9, 90),
    ],
)
def test_redis_keeps_the_whole_log_unless_records_are_copied(configs, tiered, copying, local_ms, local_bytes):
    topic = Topic("orders", uuid.uuid4(), 1, configs)
    assert (topic.tiered, topic.copying) == (tiered, copying)
    assert (topic.local_retention_ms, topic.local_retention_bytes) == (local_ms, local_bytes)


def test_a_default_cannot_make_a_tiered_topic_compacted():
    defaults = resolve_topic_defaults({"log.cleanup.policy": "compact"}, {})
    tiered, plain = (Topic("orders", uuid.uuid4(), 1, configs, defaults=defaults) for configs in (TIERED, {}))
    assert (tiered.compacted, plain.compacted) == (False, True)
    assert not tiered.deleting
