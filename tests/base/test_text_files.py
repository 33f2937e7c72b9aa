"""Text files as editors save them."""

from __future__ import annotations

import pytest

from redbroker.base.text_files import as_utf8, password_in, without_quotes


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_all_encodings_of_editors_give_the_same(encoding: str) -> None:
    assert as_utf8("Zürich\r\n".encode(encoding)) == "Zürich\r\n".encode()


@pytest.mark.parametrize("content", [b"", b"\xfc", b"\xff\xfe\x00"])
def test_other_content_stays_as_it_is(content: bytes) -> None:
    assert as_utf8(content) == content


@pytest.mark.parametrize("end", [b"", b"\n", b"\r\n", b"\n\n", b"\r\n   \r\n"])
def test_a_password_ends_with_its_line(end: bytes) -> None:
    assert password_in(b" p q " + end) == b" p q "


def test_quotes_around_a_value_do_not_belong_to_it() -> None:
    assert [without_quotes(each) for each in ("'a'", '"a b"', '""')] == ["a", "a b", ""]
    assert [without_quotes(each) for each in ("'a", '"', "a'b'")] == ["'a", '"', "a'b'"]
