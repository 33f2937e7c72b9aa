"""Reads records without a group, and decodes them for people."""
