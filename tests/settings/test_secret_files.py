"""Some people set a password or token where the name of its file belongs. No message repeats it."""

from pathlib import Path

import pytest

from redbroker.settings.config import Settings, SettingsError
from redbroker.settings.pem import read_certificates
from redbroker.settings.secret_files import SECRET_FILE_SUFFIXES, format_path_unless_secret
from tests.support.command import command

SECRETS = ["canary-3f2a", "/canary-3f2a", "canary/3f2a+x==", "canary" * 100, "canary\0"]


@pytest.mark.parametrize("setting", [name for name in Settings.model_fields if name.endswith(SECRET_FILE_SUFFIXES)])
def test_a_secret_is_not_shown_instead_of_its_file(tmp_path: Path, setting: str) -> None:
    for secret in SECRETS:
        assert format_path_unless_secret(setting, Path(secret)) == ""
        assert "canary" not in repr(Settings(**{setting: secret}))
    with pytest.raises(SettingsError) as raised:
        Settings(**{setting: ["canary"]})
    assert "canary" not in str(raised.value)
    assert format_path_unless_secret(setting, tmp_path / "missing") == str(tmp_path / "missing")


def test_neither_workers_nor_commands_repeat_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    storage = "--storage", f"embedded:{tmp_path}"
    messages = [command("user", "create", "alice", "--password-file", "canary-3f2a", *storage).err]
    monkeypatch.setenv("REDBROKER_HTTP_TOKENS_FILE", "canary-3f2a")
    messages.append(command("worker", "--port", "0", "--http-port", "0", *storage).err)
    with pytest.raises(SettingsError) as raised:
        read_certificates("tls_key_file", Path("canary-3f2a"))
    for message in (*messages, str(raised.value)):
        assert "cannot be read: No such file" in message
        assert "canary" not in message
