"""Names of earlier versions still work."""

import importlib
import subprocess
import sys
from pathlib import Path

import pytest

import redbroker
from redbroker import Connection
from redbroker.settings.config import Settings
from tests.support.command import command
from tests.support.repetitions import in_long
from tests.support.servers import Server


def test_settings_of_earlier_versions_work_as_variables_lines_and_arguments(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    with monkeypatch.context() as patch:
        patch.setenv("REDBROKER_OFFSET_METADATA_BYTES_MAX", "7")
        assert Settings.load().offset_metadata_characters_max == 7
    file = tmp_path / "redbroker.toml"
    file.write_text("offset_metadata_bytes_max = 8\n")
    monkeypatch.setenv("REDBROKER_CONFIG", str(file))
    assert Settings.load().offset_metadata_characters_max == 8
    assert Settings.load(offset_metadata_bytes_max=9).offset_metadata_characters_max == 9
    assert Connection(offset_metadata_bytes_max=9).settings.offset_metadata_characters_max == 9


@pytest.mark.parametrize(("earlier", "present", "result"), [("5", "7", 7), ("", "7", 7), ("5", "", 5)])
def test_the_present_name_of_a_setting_overrides_the_earlier_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, earlier: str, present: str, result: int
) -> None:
    given = {"offset_metadata_characters_max": present, "offset_metadata_bytes_max": earlier}
    with monkeypatch.context() as patch:
        for name, value in given.items():
            patch.setenv(f"REDBROKER_{name.upper()}", value)
        assert Settings.load().offset_metadata_characters_max == result
    if earlier and present:
        assert Settings.load(**given).offset_metadata_characters_max == result
        file = tmp_path / "redbroker.toml"
        file.write_text("".join(f"{name} = {value}\n" for name, value in given.items()))
        monkeypatch.setenv("redbroker_config", str(file))
        assert Settings.load().offset_metadata_characters_max == result


@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("app", "RedBroker"),
        ("consumer", "Consumer"),
        ("consumer_config", "RebalanceListener"),
        ("context", "Context"),
        ("delivery", "Delivery"),
        ("producer", "Producer"),
        ("retries", "Retry"),
    ],
)
def test_public_names_can_be_imported_from_where_they_were(module: str, name: str) -> None:
    assert getattr(importlib.import_module(f"redbroker.client.{module}"), name) is getattr(redbroker, name)
    assert getattr(getattr(redbroker.client, module), name) is getattr(redbroker, name)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("module", "name"),
    [
        ("errors", "KafkaError"),
        ("client.app.app", "RedBroker"),
        ("streams.values.windowed_key", "WindowedKey"),
        ("streams.operators.process", "KeyContext"),
        *in_long(
            ("types", "TopicPartition"),
            ("config", "SettingsError"),
            ("client.app.queues.job", "Job"),
            ("streams.windowed_key", "WindowedKey"),
            ("streams.stream", "Stream"),
            ("streams.table", "Table"),
            ("streams.windows", "tumbling"),
        ),
    ],
)
def test_the_import_paths_of_releases_work_as_the_first_import_of_a_program(module: str, name: str) -> None:
    program = (
        f"import redbroker.{module}; from redbroker.{module} import *;"
        f" assert {name} is redbroker.{name} is redbroker.{module}.{name}"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_an_earlier_path_is_the_module_itself_and_is_not_there_before_its_import() -> None:
    program = (
        "import sys, importlib.util, redbroker.client, redbroker.streams; before = len(sys.modules);"
        " [hasattr(each, 'x') for each in list(sys.modules.values())]; assert len(sys.modules) == before;"
        " assert importlib.util.find_spec('redbroker.client.app.testing'); importlib.invalidate_caches();"
        " assert redbroker.errors is sys.modules['redbroker.base.errors']"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_findings_also_have_the_fields_of_earlier_versions(valkey: Server) -> None:
    [finding, *_] = command("doctor", "--format", "json", "--storage", valkey.url).json["findings"]
    assert finding["mend"] == finding["fix"] == "CONFIG SET appendonly yes"
