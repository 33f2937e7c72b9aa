"""Advisers: they notice why results may not be what the user expects, and say what to do. They change no result."""
