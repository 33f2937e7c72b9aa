"""Which timeouts of a caller need a person."""

from collections.abc import Callable

import pytest

from redbroker.features.jobs.rules.timeout_share import TimeoutShare


@pytest.mark.parametrize(
    ("times_out", "is_listed"),
    [
        pytest.param(lambda second: True, True, id="all"),
        pytest.param(lambda second: second % 5 == 0, True, id="a fifth"),
        pytest.param(lambda second: second > 540, True, id="after a long good time"),
        pytest.param(lambda second: second % 30 == 0, False, id="now and then"),
        pytest.param(lambda second: second % 300 < 25, False, id="deploys"),
    ],
)
def test_a_share_that_lasts_is_listed(times_out: Callable[[int], bool], is_listed: bool) -> None:
    share = TimeoutShare()
    findings = []
    for second in range(600):
        if times_out(second):
            findings.append(share.add_timeout(second))
        else:
            share.reply_count += 1
    assert any(findings) == is_listed
