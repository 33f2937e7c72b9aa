"""Kafka's configs of topics, brokers and groups: their tables, and the rules for values and defaults."""
