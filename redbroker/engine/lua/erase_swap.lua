-- erase_swap: copies the newest entries to the second stream of an erasure, and replaces the log with it.
--
-- The caller has read the log up to the ID `through`, and written up to `after`, which is empty if no entry has stayed.
-- The time index and the counters of bytes stay. So they still count the erased records, until retention passes them.
--
-- `outcome` is "done", "lost" (the lease), or "behind": more entries are missing than one call copies. Call again.
--
-- `erased_end` is the offset after the last batch that has changed. `first_offset` is the log start offset at which the
-- second stream begins. `lost_time` is 1 if the batch with the largest timestamp, at `time_at`, has changed.
--
-- KEYS     log state janitor compacted
-- ARGV     topic_id holder lease_ms:int rid after through entries_max:int bytes_max:int
-- ARGV     erased_end:int first_offset time_at lost_time:int
-- RETURNS  outcome
-- USES     lease copy_tail

if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return 'lost' end
if redis.call('HGET', state, 'swapped') == holder then return 'done' end -- this call was sent twice
local last_id = stream_end(compacted)
if last_id == '' and after ~= '' then return 'lost' end -- Redis has evicted the second stream
local _, _, ended = copy_tail(log, compacted, last_id == '' and through or last_id, entries_max, bytes_max)
if not ended then return 'behind' end

redis.call('UNLINK', log)
if redis.call('EXISTS', compacted) == 1 then redis.call('RENAME', compacted, log) end
if lost_time == 1 and redis.call('HGET', state, 'time_at') == time_at then redis.call('HSET', state, 'time_at', -1) end
erased_end = math.max(erased_end, tonumber(redis.call('HGET', state, 'erased') or 0))
redis.call('HSET', state, 'erased', string.format('%.0f', erased_end), 'scrubbed', first_offset, 'swapped', holder)
return 'done'
