"""What operators ask about stream applications, and their reset.

applications.py, reports.py, reset.py   the description of one application, its state, and its reset
overviews.py, backlog.py                its part in views of the whole cluster, and in a trace
duplicates.py                           its dead letters
"""
