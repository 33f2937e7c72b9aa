"""What a start says about schedules."""

from datetime import UTC, datetime
from typing import Any

import pytest
from django import conf

from redbroker import RedBroker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("django_zone", "options", "next_time", "is_refused"),
    [
        ("Europe/Moscow", {"every": "30 9 * * *"}, "09:30:00 UTC", True),
        ("Europe/Moscow", {"every": "30 9 * * *", "tz": "UTC"}, "09:30:00 UTC", False),
        ("Europe/Moscow", {"every": "30 9 * * *", "tz": "Europe/Moscow"}, "09:30:00 Europe/Moscow", False),
        ("Europe/London", {"every": "30 9 * * *"}, "09:30:00 UTC", True),  # it differs only in summer
        ("Europe/Berlin", {"every": "*/15 * * * *"}, "00:15:00 UTC", False),
        ("Europe/Berlin", {"every": "*/15 * * * 1-5"}, "00:15:00 UTC", True),
        ("Europe/Berlin", {"every": "2h"}, "02:00:00 UTC", False),
        ("Etc/UTC", {"every": "30 9 * * *"}, "09:30:00 UTC", False),
        (None, {"every": "30 9 * * *"}, "09:30:00 UTC", False),
    ],
)
async def test_a_start_names_the_next_time_and_refuses_an_unclear_zone(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    django_zone: str | None,
    options: Any,
    next_time: str,
    is_refused: bool,
) -> None:
    monkeypatch.setattr(conf, "settings", conf.LazySettings())
    conf.settings.configure()
    if django_zone:
        conf.settings.TIME_ZONE = django_zone
    caplog.set_level("INFO")
    app = RedBroker()
    app.queue("mails").function(name="greet", **options)(lambda: None)
    if is_refused:
        with pytest.raises(ValueError, match=r"tz=settings\.TIME_ZONE"):
            async with app.test():
                pass
        return
    async with app.test(start=datetime(2030, 1, 1, tzinfo=UTC)):
        assert f"schedule greet is 2030-01-01 {next_time}." in caplog.text
