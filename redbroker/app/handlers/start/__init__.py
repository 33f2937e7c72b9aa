"""What a subscription checks and does about its group before it reads.

group_start.py        runs the steps below, except the last one
former_name.py        `formerly=`: waits until the work of the group's old name is taken over
rollback.py           takes the work back when the old name is deployed again
takeover.py           moves the offsets and the waiting retries, for both
reservation.py        keeps the other name from reading the topic meanwhile
new_group.py          says how many old records a new group is about to handle
whole_history.py      refuses a group that needs records which were deleted
forgotten_rename.py   refuses a new group whose handler has read the topic under another name
renamed_group.py      loads the group's other names, and refuses one that an operator has replaced
orphaned_retries.py   finds records that wait for a retry and that no service reads
"""
