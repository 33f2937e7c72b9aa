"""How Redis is doing: its free memory, why it rejects writes, and the state of partitions."""
