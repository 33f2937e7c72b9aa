-- compact_copy: copies entries that a compaction does not change from the log to the compacted stream.
--
-- It copies the entries after the ID `through`. `held` is 1 if the caller still holds the lease. It is 0 if the lease
-- is lost, or if `after` is not the last ID of the compacted stream: then the call was sent twice.
--
-- `written` is the counter of the partition if the end of the log was reached, else -1.
--
-- KEYS     log state janitor compacted
-- ARGV     topic_id holder lease_ms:int rid after through entries_max:int bytes_max:int
-- RETURNS  held last_id bytes written
-- USES     lease copy_tail

if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return {0} end
if stream_end(compacted) ~= after then return {0} end
local last_id, bytes, ended = copy_tail(log, compacted, through, entries_max, bytes_max)
return {1, last_id, bytes, ended and tonumber(redis.call('HGET', state, 'written')) or -1}
