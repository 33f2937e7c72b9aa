"""The number of an order says when it was placed, and by which customer. No sequence is involved, which could go back.

Each of ten slots has one customer at a time. A customer orders for some seconds and then never again, so later orders
do not hide a wrong last value.
"""

SLOTS = 10
CUSTOMER_MS = 6_000


def number_order(run_s: float, slot: int = 0) -> int:
    """Return the number of an order that is placed so long after the start of the run: 123457 for 12.345 s."""
    return int(run_s * 1000) * SLOTS + slot


def name_customer(order: int) -> str:
    run_ms, slot = divmod(order, SLOTS)
    shift_ms = slot * CUSTOMER_MS // SLOTS  # so that the customers do not all change at once
    return f"customer-{slot}-{(run_ms + shift_ms) // CUSTOMER_MS}"
