"""The connections of Kafka clients: sockets, TLS and frames."""
