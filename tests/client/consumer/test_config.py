"""Settings of a consumer."""

import pytest

from redbroker.client.config import build_configs
from redbroker.client.consumer.config import ConsumerConfig
from redbroker.settings.config import SettingsError


def config(policy: str) -> ConsumerConfig:
    found, _ = build_configs(ConsumerConfig, None, {"auto.offset.reset": policy, "group.id": "billing"}, {})
    assert (found.group_id, found.auto_offset_reset) == ("billing", policy)
    return found


@pytest.mark.parametrize(
    ("policy", "ago_ms"),
    [
        ("earliest", None),
        ("latest", None),
        ("none", None),
        ("by_duration:PT1H", 3_600_000),
        ("by_duration:P1DT2H3M4.5S", 93_784_500),
        ("by_duration:PT0S", 0),
        ("by_duration:P3D", 259_200_000),
    ],
)
def test_values_of_auto_offset_reset(policy: str, ago_ms: int | None) -> None:
    assert config(policy).reset_duration_ms == ago_ms


@pytest.mark.parametrize(
    "policy",
    [
        "",
        "oldest",
        "by_duration",
        "by_duration:",
        "by_duration:1x",
        "by_duration:3600",
        "by_duration:P",
        "by_duration:P1W",
        "by_duration:-PT1H",
        "by_duration:PT-1H",
        "by_duration:01:00:00",
        "By_Duration:PT1H",
    ],
)
def test_other_values_of_auto_offset_reset_are_rejected(policy: str) -> None:
    with pytest.raises(SettingsError) as raised:
        config(policy)
    assert str(raised.value) == (
        f"auto_offset_reset = {policy!r} is wrong: it is earliest, latest, none, or a duration as in by_duration:PT1H."
    )


def test_values_of_isolation_level() -> None:
    found, _ = build_configs(ConsumerConfig, None, {"isolation.level": "read_committed"}, {})
    assert found.isolation_level == "read_committed"
    with pytest.raises(SettingsError, match=r"isolation_level = 'serializable' is wrong: .*read_committed"):
        build_configs(ConsumerConfig, None, {"isolation.level": "serializable"}, {})
