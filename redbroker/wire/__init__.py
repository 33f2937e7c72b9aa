"""Kafka's wire format: messages, frames, record batches, compression. No I/O and no clock."""
