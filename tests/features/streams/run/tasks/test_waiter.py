"""With `idle=`, a task commits only while something is due."""

import pytest

from redbroker import RedBroker, session, sliding, tumbling

pytestmark = pytest.mark.slow


SHAPES = {
    "join": lambda a, b: a.join(b, lambda x, y: 1, within="0s", grace="0s", idle="1s"),
    "outer join": lambda a, b: a.join(b, lambda x, y: 1, how="outer", within="5ms", grace="0s", idle="1s"),
    "tumbling": lambda a, b: a.group_by_key().windowed_by(tumbling("1ms", grace="0s"), idle="1s").final().count(),
    "sliding": lambda a, b: a.group_by_key().windowed_by(sliding("1ms", grace="0s"), idle="1s").final().reduce(max),
    "session": lambda a, b: a.group_by_key().windowed_by(session("1ms", grace="0s"), idle="1s").final().count(),
    "timer": lambda a, b: a.process(
        lambda value, ctx: ctx.set_timer(ctx.timestamp_ms + 1), on_timer=lambda key, ctx: ctx.forward(1), idle="1s"
    ),
}


@pytest.mark.parametrize("shape", SHAPES)
async def test_nothing_is_committed_when_nothing_is_due(app: RedBroker, shape: str) -> None:
    left = app.stream("a", partitions=1)
    right = app.stream("b", partitions=1) if "join" in shape else None
    SHAPES[shape](left, right).to("out")
    async with app.test() as t:
        await t.send("a", 1, key="k", timestamp_ms=1_000)
        await t.advance(1.1)
        commit_count = app.health()["streams"]["commits"]
        await t.advance(0.1)
        assert app.health()["streams"]["commits"] == commit_count
