"""After a rename, only the new name can fall behind."""

import pytest

from redbroker import Connection, RedBroker
from redbroker.admin.lag import load_lag_rows
from redbroker.admin.over_redis import OverRedis
from redbroker.app.wiring.admin_extensions import ADMIN_EXTENSIONS
from redbroker.broker.metrics.cluster import write_groups
from redbroker.cli.lag import render_folded
from redbroker.cli.output import make_console
from redbroker.engine.interface import require_redis
from redbroker.metrics import Text
from tests.app.handlers.start.test_former_name import Service
from tests.support.reading import reader, records
from tests.support.servers import Server
from tests.support.waiting import until


@pytest.mark.virtual_time
async def test_the_old_name_has_no_lag_until_it_reads_again(valkey: Server, capsys: pytest.CaptureFixture[str]) -> None:
    service = Service(valkey.url)
    await service.run_once("old")
    async with Connection(valkey.url) as connection:
        engine = require_redis(connection.engine)

        async def load_lags() -> list[tuple[str, int | None, str | None]]:
            rows = await load_lag_rows(OverRedis(engine, ADMIN_EXTENSIONS), ["old", "new"])
            return [(row["group"], row["lag"], row.get("renamed_to")) for row in rows if row["topic"] == "fees"]

        async with service.build("new", "old") as app:
            for _ in range(10):
                number = await service.send(app)
                await until(lambda: number in service.groups)  # noqa: B023
                assert ("old", 0, "new") in await load_lags()
        async with RedBroker(valkey.url) as sender:
            await service.send(sender)
        assert await load_lags() == [("new", 1, None), ("old", 0, "new")]

        make_console().print(render_folded(await load_lag_rows(OverRedis(engine, ADMIN_EXTENSIONS), ["old"])))
        assert "The group old was renamed to new." in capsys.readouterr().out
        text = Text()
        write_groups(text, {"old": (await engine.lags.read(["old"]))[0]}, kafka_names=True)
        samples = [line for line in text.encode().decode().splitlines() if "_lag" in line and "#" not in line]
        assert {float(sample.split()[-1]) for sample in samples} == {0}

        async with reader(connection, "fees", group_id="old", enable_auto_commit=False) as rolled_back:
            await records(rolled_back, 1)
            assert ("old", 1, None) in await load_lags()
