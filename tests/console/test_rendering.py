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


def test_a_value_can_break_between_its_fields_and_stays_text() -> None:
    markup = TEMPLATES.from_string("{{ value | breakable_value }}").render(value='{"at":"12:30","<b>":1}')
    assert markup.replace("&#34;", '"') == '{"at":<wbr>"12:30",<wbr>"&lt;b&gt;":<wbr>1}'
