"""Moves of hash slots in a Redis Cluster, for `redbroker doctor`. RedBroker itself moves no slot."""
