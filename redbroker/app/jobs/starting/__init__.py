"""Decides whether a locked job starts, is held, or is given back to its queue, and carries that out."""
