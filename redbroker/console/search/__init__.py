"""Reads and searches the messages of a topic."""
