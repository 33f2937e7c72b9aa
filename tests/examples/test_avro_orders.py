"""The example reads orders of two versions, and sends invoices in Avro."""

from examples.avro_orders import Invoice, Order, app
from tests.support.schemas import avro_bytes


async def test_old_and_new_orders_become_invoices() -> None:
    async with app.test() as t:
        await app.send_bytes("orders", avro_bytes(t.schema_registry, {"id": 1, "cents": 500}), key=b"ann")
        await t.send("orders", Order(2, 750, "USD"), key="ann")
        assert await t.sent("invoices") == [Invoice(1, "5.00 EUR"), Invoice(2, "7.50 USD")]
        assert "invoices-value" in t.schema_registry.get_subjects()
