"""mypy and pyright accept strings and timedeltas wherever a duration is expected."""

from datetime import timedelta
from typing import assert_type

from redbroker import Admin, Consumer, Producer, RedBroker, Retry, blocking, tumbling


async def use(d: str | timedelta) -> None:
    app = RedBroker(session_timeout_ms=d, storage_timeout_ms=d)
    assert_type(Retry(backoff_s=d, backoff_max_s=d).backoff_s, float)
    app.topic("t", configs={"retention.ms": d}).subscribe(group="g", timeout_s=d, drain_s=d, stuck_after_s=d)
    app.queue("q", drain_s=d).worker(timeout_s=d, drain_s=d)
    app.queue("f").function(timeout_s=d)
    app.table("users", history=d)
    app.stream("s").group_by_key().windowed_by(tumbling(d, grace=d), idle=d).count()
    app.stream("a").join(app.stream("b"), max, within=d, grace=d)
    await Producer(linger_ms=d).flush(d)
    await Consumer(auto_commit_interval_ms=d).getmany(timeout_ms=d)
    await Admin().alter_configs("t", {"retention.ms": d})
    blocking.Consumer().commit(timeout_ms=d)
    tumbling(5, grace="0s")  # type: ignore[arg-type]
    Retry(backoff_s=b"5s")  # type: ignore[arg-type]
