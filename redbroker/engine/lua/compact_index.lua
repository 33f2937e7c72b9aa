-- compact_index: adds entries to the time index of the compacted stream.
--
-- KEYS     state janitor compacted_times
-- ARGV     topic_id holder lease_ms:int rid
-- REST     score entry
-- RETURNS  held
-- USES     lease

if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return 0 end
redis.call('ZADD', compacted_times, unpack(ARGV, REST))
return 1
