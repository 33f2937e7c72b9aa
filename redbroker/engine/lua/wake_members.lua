-- wake_members: wakes the members of share groups that wait for records. Each key is the channel `free` of a group.
--
-- KEYS     free
-- RETURNS  count
-- USES     share_ranges

announce_free(free)
for i = 2, #KEYS do announce_free(KEYS[i]) end
return #KEYS
