"""Files with configs are read as people save them."""

import pytest

from redbroker.admin.config_files import read_file
from redbroker.base.errors import KafkaError, UsageError

PROPERTIES = """# Kafka
! another comment
listeners=PLAINTEXT://:9092,\\
    CONTROLLER://:9093
num.partitions = 12
auto.create.topics.enable: FALSE
log.retention.hours 1
log.retention.minutes=2
"""
ENV = """export REDBROKER_NUM_PARTITIONS="12"
REDBROKER_AUTO_CREATE_TOPICS=no  # the teams create them
REDBROKER_MIN_INSYNC_REPLICAS=
log.retention.ms=2m
listeners=a=sasl_ssl://:9092
"""
TOML = 'num.partitions = 12\nauto_create_topics = false\nlisteners = [\n"a",\n]\n[log]\nretention.ms = 120_000\n'
JSON = '{"num.partitions": 12, "auto_create_topics": false, "log.retention.ms": "2m", "listeners": null}'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize("text", [PROPERTIES, ENV, TOML, JSON], ids=["properties", "env", "toml", "json"])
def test_all_formats_have_the_same_result(tmp_path, text, encoding):
    (tmp_path / "file").write_text(text, encoding, newline="\n" if encoding == "utf-8" else "\r\n")
    configs = {"num.partitions": "12", "auto.create.topics.enable": "false", "log.retention.ms": "120000"}
    found, others = read_file(tmp_path / "file")
    assert (found, list(others)) == (configs, ["listeners"])


def test_configs_without_an_effect_are_skipped(tmp_path):
    (tmp_path / "file").write_text("num.io.threads=8\nlog.cleaner.backoff.ms=100\n")
    assert read_file(tmp_path / "file") == ({"log.cleaner.backoff.ms": "100"}, {"num.io.threads": 8})


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("num.partitions=1\nsecret", "line 2 of"),
        ("log.retention.hours=long", "expected a whole number"),
        ("[1]", "JSON without configs"),
        ("num_partitions = 2026-12-25", "num_partitions in"),
        ("#" * 2_000_000, "too large"),
        ("a." * 2_000 + "b = 1", "too many levels"),
    ],
    ids=["line", "hours", "json", "date", "size", "levels"],
)
def test_an_error_names_the_place_and_shows_no_line(tmp_path, text, reason):
    (tmp_path / "file").write_text(text)
    with pytest.raises((UsageError, KafkaError), match=reason) as raised:
        read_file(tmp_path / "file")
    assert "secret" not in str(raised.value)
