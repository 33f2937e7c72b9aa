"""A report of waiting keys fits into a request, and a malformed one is ignored."""

import pytest

from redbroker.broker.api.store_activity import BYTES_MAX
from redbroker.engine.reports.key_reports import (
    KeyReport,
    ReportedKey,
    decode_key_report,
    encode_key_report,
    format_key,
)


@pytest.mark.parametrize("key", [None, b"", b"\xff" * 9_000, b"\0" * 9_000], ids=["none", "empty", "binary", "zeros"])
def test_any_keys_fit_into_a_request(key: bytes | None) -> None:
    reported = ReportedKey(
        "t" * 249,
        0,
        1,
        format_key(key),
        2,
        3,
        "\udc80\0" * 999,
        4,
        is_outage=False,
        cause="\udc80" * 999,
        cause_count=5,
        refusal="\udc80\0" * 999,
    )
    text = encode_key_report(KeyReport(100_000, dlq="d" * 249, oldest=[reported] * 100))
    assert len(text) < BYTES_MAX - 1_000
    report = decode_key_report(text)
    assert report is not None
    assert (report.key_count, report.oldest[0].key) == (100_000, reported.key)


@pytest.mark.parametrize("later_fields", [b"", b",7", b',"",7'], ids=["of 0.12.0", "no string", "of a later version"])
def test_a_key_needs_no_refusal(later_fields: bytes) -> None:
    report = decode_key_report(b'[1,null,[["t",0,0,"k",1,0,"",1,false,"",1,null%s]],true]' % later_fields)
    assert report is not None
    assert [key.refusal for key in report.oldest] == [""]


@pytest.mark.parametrize(
    "text", [b"{", b"7", b"[1,null,[]]", b"[1,null,[7]]", b'[1,null,[["t",0,0,"k",-1,0,"",1,false,"",1,null]]]']
)
def test_a_malformed_report_is_ignored(text: bytes) -> None:
    assert decode_key_report(text) is None
