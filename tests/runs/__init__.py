"""Decides which tests each command runs, runs the parts of a release or a search, and explains their failures."""
