"""Lets a group with a new name continue where the old one has stopped."""
