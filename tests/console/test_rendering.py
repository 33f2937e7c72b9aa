"""The filters of templates."""

from __future__ import annotations

import pytest

from redbroker.console.rendering import TEMPLATES


@pytest.mark.parametrize(
    ("name", "markup"),
    [
        ("orders.dlq", "orders.dlq"),
        ("warehouse.stock_levels-v2", "warehouse.<wbr>stock_<wbr>levels-v2"),
        ("<b>", "&lt;b&gt;"),
        ("<script>window.close()</script>", "&lt;script&gt;window.<wbr>close()&lt;/script&gt;"),
    ],
)
def test_a_long_name_can_break_between_its_words_and_stays_text(name: str, markup: str) -> None:
    assert TEMPLATES.from_string("{{ name | breakable }}").render(name=name) == markup
