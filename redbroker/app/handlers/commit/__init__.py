"""Stores what a subscription has done: the offset of each partition, and the notes in its metadata.

commits.py            commits the offsets, with their metadata
deliveries.py         counts how often unfinished records were delivered
fast_recovery.py      which records share one commit after a member has died
done_notes.py         keeps the notes of what is done beyond the offset
partition_notes.py    when the note of one partition is made anew, and where it is stored
own_note.py           describes what is done in a partition; inherited_note.py follows the previous owner's note
journal_writer.py     stores a note that is too long for the metadata
rejections.py         lets records run again whose results a broker has rejected in a commit of `exactly_once`
skipped_events.py     notes the events that have no handler; partition_ledger.py keeps those of one partition
resent_events.py      which copies of such events the handler gets when they are resent
reset_limits.py       notes how far `auto_offset_reset` applies
finished_retries.py   deletes the records of retry topics that are done
"""
