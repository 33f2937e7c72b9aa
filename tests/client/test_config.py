"""The settings of a client: both kinds of names, and the errors for wrong ones."""

import subprocess
import sys
from typing import Any

import pytest
from pydantic import Field

from redbroker.client.config import ClientConfig, build_configs
from redbroker.settings.config import SettingsError


class GadgetConfig(ClientConfig):
    """Settings of a client that exists only in this test."""

    linger_ms: float = Field(5, ge=0)


def error_of(mapping: dict[str, Any] | None = None, **keywords: Any) -> str:
    """The message for wrong settings."""
    with pytest.raises(SettingsError) as error:
        build_configs(GadgetConfig, None, mapping, keywords)
    return str(error.value)


def test_both_kinds_of_names_work_and_storage_settings_are_passed_on() -> None:
    config, settings = build_configs(
        GadgetConfig, "redis://h:1", {"linger.ms": 7, "client.id": "billing"}, {"key_prefix": "shop"}
    )
    assert (config.linger_ms, config.client_id) == (7, "billing")
    assert (settings.storage_url, settings.key_prefix) == ("redis://h:1", "shop")


def test_times_may_have_units() -> None:
    given = ("0.5", "5ms", "1.5s")
    assert [build_configs(GadgetConfig, None, None, {"linger_ms": each})[0].linger_ms for each in given] == [
        0.5,
        5,
        1500,
    ]
    assert error_of(linger_ms="soon").startswith("linger_ms = 'soon' is wrong: expected a time with a unit")


def test_a_keyword_overrides_the_mapping() -> None:
    config, _ = build_configs(GadgetConfig, None, {"linger.ms": 7}, {"linger_ms": 8})
    assert config.linger_ms == 8


def test_the_error_for_a_misspelt_setting_suggests_the_right_one() -> None:
    assert error_of(linger=3) == "linger is not a setting of a gadget; did you mean linger_ms?"
    assert error_of(key_prefx="a") == "key_prefx is not a setting of a gadget; did you mean key_prefix?"
    assert error_of({"xyzzy": 1}) == "xyzzy is not a setting of a gadget."


def test_the_error_for_a_setting_of_other_clients_says_what_to_do() -> None:
    assert error_of({"bootstrap.servers": "localhost:9092"}).startswith(
        "bootstrap.servers is not a setting of a gadget: pass a URL, as in Producer('kafka://"
    )


def test_the_error_suggests_only_settings_that_have_an_effect() -> None:
    assert error_of(http_prt=1) == "http_prt is not a setting of a gadget."
    with pytest.raises(SettingsError, match=r"^key_prefx is not a setting of a gadget\.$"):
        build_configs(GadgetConfig, None, None, {"key_prefx": "a"}, shared=True)


def test_settings_of_workers_are_ignored_with_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    for port in (9092, 9093):
        assert build_configs(GadgetConfig, None, None, {"http_port": port})[1].http_port is None
    [warning] = caplog.messages
    assert warning == "http_port is a setting of workers, and has no effect in a gadget. Fix: remove it."


def test_the_error_for_a_wrong_value_names_setting_and_value() -> None:
    assert error_of(linger_ms=-1).startswith("linger_ms = -1 is wrong: ")
    assert error_of(storage_timeout_ms=1).startswith("storage_timeout_ms = 1 is wrong: ")


@pytest.mark.slow
def test_importing_the_package_is_fast() -> None:
    script = """
import sys
before = set(sys.modules)
import redbroker
new = set(sys.modules) - before
heavy = {"asyncio", "pydantic", "redis", "hiredis", "anyio", "redbroker.client", "redbroker.engine"} & new
assert not heavy, heavy
ours = {name for name in new if name.startswith("redbroker")}
assert ours == {"redbroker", "redbroker.base", "redbroker.base.version"}, ours
assert len(new) < 50, sorted(new)  # `typing` and its imports
assert set(redbroker.MODULE_BY_NAME) <= set(dir(redbroker))
names = {}
exec("from redbroker import *", names)
assert set(redbroker.MODULE_BY_NAME) <= set(names)
"""
    subprocess.run([sys.executable, "-c", script], check=True, timeout=60)
