"""The example ends a visit half an hour after its last click."""

from examples.shop_sessions import Click, app


async def test_a_visit_ends_after_half_an_hour_without_clicks() -> None:
    async with app.test() as t:
        for _ in range(2):
            await t.send("clicks", Click("/shoes", 500), key="ann")
            await t.advance(29 * 60)
        await t.send("clicks", Click("/"), key="bob")
        assert await t.records("visits") == []
        await t.advance(40 * 60)
        visits = {visit.key.key: visit.value for visit in await t.records("visits")}
        assert visits == {"ann": {"pages": 2, "cents": 1000}, "bob": {"pages": 1, "cents": 0}}
