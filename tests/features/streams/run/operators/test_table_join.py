"""A join reads the other table as it has got it, also if that table's store has another row by now."""

from redbroker import RedBroker


async def test_groups_stay_right_after_a_change_of_an_aggregate_was_left_out(app: RedBroker) -> None:
    users = app.table("users", partitions=1, on_failure="skip")
    mayors = app.table("mayors", partitions=1, on_failure="skip")
    sizes = users.group_by(lambda city: city).count()
    sizes.map(lambda size: 1 / size).to("shares")
    sizes.join(mayors, lambda size, mayor: f"{mayor} {size}").group_by(lambda both: both).count(store="n")
    async with app.test() as t:
        await t.send("mayors", "Ann", key="Rome")
        await t.send("users", "Rome", key="1")
        await t.send("users", None, key="1")  # the size 0 is left out
        await t.send("mayors", "Bob", key="Rome")
        await t.send("users", "Rome", key="2")
        await t.send("users", "Rome", key="3")
        assert {both: count async for both, count in app.query("n").items() if count} == {"Bob 2": 1}
        assert t.failures
