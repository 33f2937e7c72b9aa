"""Subscriptions by name and by pattern."""

import time
from collections.abc import Callable
from uuid import UUID

import pytest

from redbroker.base.errors import ErrorCode
from redbroker.engine.rules import subscriptions
from redbroker.engine.rules.subscriptions import (
    PATTERN_LENGTH_MAX,
    PRINCIPAL_END,
    KnownTopic,
    compile_pattern,
    resolve_subscriptions,
)
from tests.engine.rules.topics import Topic
from tests.support.errors import raises_code

CATALOGUE = {name: Topic(UUID(int=number), number) for number, name in enumerate(("a", "ab", "b"), 1)}


def test_existing_names_and_matches_are_resolved_once() -> None:
    topics, matches = resolve_subscriptions(["a", "missing"], ["a.*", "", "a.*"], CATALOGUE)
    assert topics == {"a": KnownTopic(UUID(int=1).hex, 1), "ab": KnownTopic(UUID(int=2).hex, 2)}
    assert matches == {"a.*": ("a", "ab")}


def test_patterns_are_matched_again_only_after_the_topics_change(monkeypatch: pytest.MonkeyPatch) -> None:
    """A heartbeat must not match every pattern with every topic."""
    matched: list[str] = []

    def counting(pattern: str) -> Callable[[str], bool]:
        matched.append(pattern)
        return lambda name: name.startswith(pattern)

    monkeypatch.setattr(subscriptions, "compile_pattern", counting)
    catalogue = {**CATALOGUE, "again": Topic(UUID(int=9), 1)}
    for _ in range(3):
        assert resolve_subscriptions([], ["ag"], catalogue)[1] == {"ag": ("again",)}
    assert matched == ["ag"]
    del catalogue["again"]
    assert resolve_subscriptions([], ["ag"], catalogue) == ({}, {"ag": ()})


@pytest.mark.parametrize("pattern", ["(", "(?=a)", "(?<!a)b", r"(a)\1", "a" * (PATTERN_LENGTH_MAX + 1), "(" * 5_000])
def test_an_invalid_pattern_is_rejected_with_an_explanation(pattern: str, capfd: pytest.CaptureFixture[str]) -> None:
    with raises_code(ErrorCode.INVALID_REGULAR_EXPRESSION) as caught:
        compile_pattern(pattern)
    assert len(caught.value.message) < 1_000
    assert "Error parsing" not in capfd.readouterr().err


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["(a+)+$b", "(a|aa)+b", "(.*)*(.*)*(.*)*b", "((a{0,50}){0,10})b"])
def test_malicious_patterns_take_linear_time(pattern: str) -> None:
    began = time.process_time()
    for _ in range(50):  # with backtracking, one match would take years
        assert not compile_pattern(pattern)("a" * 249)
    assert time.process_time() - began < 2


def test_a_pattern_that_needs_too_much_memory_is_rejected() -> None:
    with raises_code(ErrorCode.INVALID_REGULAR_EXPRESSION):
        compile_pattern("((a{1000}){1000}){1000}")


def test_a_search_of_a_principal_finds_only_visible_topics() -> None:
    names = resolve_subscriptions([], [".*"], CATALOGUE)[1][".*"]
    searches = [f"{who}{PRINCIPAL_END}.*" for who in ("User:a", "User:b", f"User:a{PRINCIPAL_END}User:b")]

    def visible(principal: str, topics: tuple[str, ...]) -> tuple[str, ...]:
        return {"User:a": topics[:1], "User:b": topics}.get(principal, ())

    topics, matches = resolve_subscriptions([], searches[:1], CATALOGUE, visible)
    assert (list(topics), matches) == ([names[0]], {searches[0]: names[:1]})
    assert [*resolve_subscriptions([], searches, CATALOGUE, visible)[1].values()] == [names[:1], (), names]
    # A process that does not know the permissions keeps what a worker has found.
    assert resolve_subscriptions([], searches[:1], CATALOGUE, None, matches)[1] == matches
    assert resolve_subscriptions([], searches[:1], CATALOGUE)[1] == {searches[0]: ()}


def test_names_alone_need_no_loop_over_all_topics() -> None:
    class NoLoops(dict[str, Topic]):
        __iter__ = keys = items = None  # type: ignore[assignment]

    assert resolve_subscriptions(["a"], [""], NoLoops(CATALOGUE)) == ({"a": KnownTopic(UUID(int=1).hex, 1)}, {})


def test_after_a_change_of_the_topics_only_new_names_are_matched(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[str] = []
    monkeypatch.setattr(
        subscriptions, "compile_pattern", lambda pattern: lambda name: asked.append(name) or pattern in name
    )
    matches = subscriptions.TopicMatcher()
    topic = CATALOGUE["a"]
    assert matches.match_topics(["a"], CATALOGUE) == {"a": ("a", "ab")}
    asked.clear()
    changed = dict.fromkeys(("ab", "b", "aa", "c"), topic)
    assert matches.match_topics(["a"], changed) == {"a": ("aa", "ab")}
    assert sorted(asked) == ["aa", "c"]
    assert matches.match_topics(["b"], changed) == {"b": ("ab", "b")}
    assert matches.match_topics(["b"], CATALOGUE) == {"b": ("ab", "b")}
    assert matches.match_topics(["a"], changed | {"ba": topic}) == {"a": ("aa", "ab", "ba")}  # it has missed a change
