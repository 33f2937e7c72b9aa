"""Groups of all types: members, offsets, heartbeats and lag. Their state machines are in `../rules/`.

groups.py, event_batch.py     load a group, apply requests to it, and store it; group_types.py lists the types
offsets.py                    commits; pending_offsets.py has those of transactions, share_offsets.py of share groups
done_journals.py              what is done beyond a commit, if that is too much for its metadata
group_positions.py            loads a commit together with what is done beyond it
maintenance.py, presence.py   expire members and offsets; notice that a process has died
lag.py, due.py                how far a group is behind, and how much of that waits for it now
deleted_unread.py             stores what a group has lost unread. `../janitor/unread.py` decides what counts as such
renames.py                    which groups were renamed
"""
