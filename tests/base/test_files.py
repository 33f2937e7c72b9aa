"""Changes of files are found once."""

from pathlib import Path

from redbroker.base.files import FileChanges


def test_each_change_is_found_once(tmp_path: Path) -> None:
    file = tmp_path / "file"
    other = tmp_path / "other"
    changes = FileChanges(None, file)
    assert not changes.detect_change()
    file.write_text("a")
    assert (changes.detect_change(), changes.detect_change()) == (True, False)
    other.write_text("b")
    other.rename(file)
    assert (changes.detect_change(), changes.detect_change()) == (True, False)
    file.unlink()
    assert (changes.detect_change(), changes.detect_change()) == (True, False)
