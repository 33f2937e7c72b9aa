"""Commands with a Kafka login. They use the field tables of the Kafka port, and one connection: see decision 0033."""
