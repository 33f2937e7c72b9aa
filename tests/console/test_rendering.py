"""The filters of templates."""

import html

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


def test_a_rate_has_few_characters_and_is_zero_only_without_traffic() -> None:
    rates = [0, 0.001, 0.034, 0.9999, 4.24, 9.99, 420.4, 999.7, 4_240, 123_456, 999_999, 4.2e6]
    text = TEMPLATES.from_string("{{ rates | map('rate') | join(' ') }}").render(rates=rates)
    assert text == "0 0.01 0.03 1 4.24 9.99 420 1,000 4,240 123k 1M 4.2M"


def test_a_reader_that_is_two_percent_slower_never_looks_level() -> None:
    template = TEMPLATES.from_string("{{ per_s | rate }}")
    for step in range(350):
        per_s = 0.6 * 1.05**step
        assert template.render(per_s=per_s) != template.render(per_s=per_s * 0.98)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("Run `a <b>`, or (`c`).", "Run [a <b>], or ([c])."),
        ("The group's `lag` and the users' `acl`s", "The group's [lag] and the users' [acl]s"),
        (
            f"There is no topic {'a `b` c'!r}; `topic list` shows all.",
            "There is no topic 'a `b` c'; [topic list] shows all.",
        ),
        (f"{"it's `x"!r} is no time: use `@1h`.", '"it\'s `x" is no time: use [@1h].'),
        ("Group a`b runs; fix: `group delete 'a`b'`.", "Group a`b runs; fix: [group delete 'a`b']."),
    ],
)
def test_commands_show_as_code_and_the_backticks_of_users_stay(text: str, shown: str) -> None:
    markup = TEMPLATES.from_string("{{ text | with_code }}").render(text=text)
    assert "<b>" not in markup
    assert html.unescape(markup.replace("<code>", "[").replace("</code>", "]")) == shown
