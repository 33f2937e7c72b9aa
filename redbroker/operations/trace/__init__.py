"""Follows a key through all topics: finds its records, and tells what became of each."""
