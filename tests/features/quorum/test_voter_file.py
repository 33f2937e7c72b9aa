"""What a voter has promised is on its disk, and a damaged, emptied or shared disk is noticed."""

import json
import zlib
from pathlib import Path

import pytest

from redbroker.engine.storage import StorageError
from redbroker.features.quorum.rules.voter import Entry, Voter
from redbroker.features.quorum.voter_file import Member, VoterFile

MEMBER = Member("c1", 2)
VOTER = Voter(7, "2:9f3c", Entry(7, 31, '{"shards":[]}'))


def test_a_voter_is_loaded_as_it_was_saved(tmp_path: Path) -> None:
    file = VoterFile(tmp_path / "new")
    assert file.load() == (None, Voter())
    file.save(MEMBER, VOTER)
    (tmp_path / "new" / "voter.new").write_text("half of the next versi")  # as after a power failure
    file.close()
    file = VoterFile(tmp_path / "new")
    assert file.load() == (MEMBER, VOTER)
    file.delete()
    assert file.load() == (None, Voter())
    file.close()


@pytest.mark.parametrize("damage", [b"", b"\0" * 200, b"{", b"[]", b'{"cluster_id": "c1"}', b'{"term": "7"}'])
def test_a_damaged_file_is_reported(tmp_path: Path, damage: bytes) -> None:
    file = VoterFile(tmp_path)
    file.save(MEMBER, VOTER)
    (tmp_path / "voter.json").write_bytes(damage)
    with pytest.raises(StorageError, match=r"has lost its promises and may not vote\. fix: .* remove-voter"):
        file.load()
    file.close()


def test_every_changed_byte_is_noticed(tmp_path: Path) -> None:
    file = VoterFile(tmp_path)
    file.save(MEMBER, VOTER)
    path = tmp_path / "voter.json"
    good = path.read_bytes()
    for position in range(len(good)):
        path.write_bytes(good[:position] + bytes([good[position] ^ 1]) + good[position + 1 :])
        with pytest.raises(StorageError):
            file.load()
    file.close()


def test_two_processes_cannot_use_one_folder(tmp_path: Path) -> None:
    file = VoterFile(tmp_path)
    with pytest.raises(StorageError, match=r"Another voter uses the folder .* --data-dir"):
        VoterFile(tmp_path)
    file.close()
    VoterFile(tmp_path).close()


def test_an_unusable_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StorageError, match="Not a directory"):
        VoterFile(tmp_path / "file" / "folder")


def test_fields_of_a_later_version_stay(tmp_path: Path) -> None:
    path = tmp_path / "voter.json"
    file = VoterFile(tmp_path)
    file.save(MEMBER, VOTER)
    text = json.dumps(json.loads(path.read_bytes().partition(b"\n")[0]) | {"added_later": 1}).encode()
    path.write_bytes(b"%b\n%08x\n" % (text, zlib.crc32(text)))
    member, voter = file.load()
    assert (member, voter) == (MEMBER, VOTER)
    file.save(MEMBER, Voter(8, "1:aa", voter.entry))
    fields = json.loads(path.read_bytes().partition(b"\n")[0])
    assert (fields["term"], fields["added_later"]) == (8, 1)
    file.close()
