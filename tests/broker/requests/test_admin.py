"""What the admin APIs share."""

from redbroker.broker.requests.admin import find_duplicates


def test_keys_that_occur_twice_are_returned() -> None:
    assert find_duplicates("abca") == {"a"}
