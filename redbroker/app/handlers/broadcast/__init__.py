"""Runs the handlers with `broadcast=True`: a consumer without a group, whose positions only this process knows."""
