"""What an app declares for its streams."""

import pytest

from redbroker import RedBroker
from redbroker.settings.config import SettingsError


def test_the_application_id_is_the_setting_and_has_no_default() -> None:
    assert RedBroker(application_id="shop").application_id == "shop"
    with pytest.raises(SettingsError, match="application_id"):
        _ = RedBroker().application_id
