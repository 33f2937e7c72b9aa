"""Times and sizes with units."""

import pytest

from redbroker.base.units import parse_size_bytes, parse_time_ms

HOUR = 3_600_000


@pytest.mark.parametrize(
    ("text", "ms"),
    [
        ("250ms", 250),
        ("30 s", 30_000),
        ("30min", 1_800_000),
        ("1.5h", 1.5 * HOUR),
        ("12H", 12 * HOUR),
        ("7 days", 168 * HOUR),
        (" 1w ", 168 * HOUR),
        ("1h30m", 1.5 * HOUR),
        ("1 Day 12 hours", 36 * HOUR),
        ("7", None),
        ("", None),
        ("1M", None),
        ("1 month", None),
        ("-1d", None),
        ("1d of", None),
        ("1GB", None),
        ("٣d", None),
        ("1d" * 100, None),
    ],
)
def test_a_time(text: str, ms: float | None) -> None:
    assert parse_time_ms(text) == ms


@pytest.mark.parametrize(
    ("text", "nbytes"),
    [
        ("1.5GB", 1_500_000_000),
        ("1gb", 10**9),
        ("500KB", 500_000),
        ("500 kB", 500_000),
        ("10M", 10**7),
        ("1G", 10**9),
        ("512MiB", 1 << 29),
        ("512Mi", 1 << 29),
        ("9007199254740993B", 9007199254740993),
        ("20 bytes", 20),
        ("10Mb", None),
        ("5", None),
        ("1e3GB", None),
        ("7d", None),
        ("1,5GB", None),
    ],
)
def test_a_size(text: str, nbytes: int | None) -> None:
    assert parse_size_bytes(text) == nbytes
