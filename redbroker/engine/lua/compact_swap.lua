-- compact_swap: copies the newest entries to the compacted stream, and replaces the log with it.
--
-- IDs, epochs, producers and the counter `written` do not change, so readers and producers are not affected. Redis
-- frees the old stream in the background.
--
-- `outcome` is "done", "lost" (the lease), or what the caller must do before it calls again:
-- - "behind": more entries are missing than one call copies. Copy those after `last_id`.
-- - "more": nothing. The log is replaced, but more aborted transactions are listed than one call removes.
--
-- The compaction has removed all records of the aborted transactions whose marker is before `cleaned`.
--
-- `base` is the counter `written` at the first byte that was kept: the bytes before it count as trimmed. `lost_time`
-- is 1 if the batch with the largest timestamp, at `time_at`, has changed.
--
-- The horizon of the tombstones below `cleaned` is the time of the swap: until now, readers could see the records
-- that they delete.
--
-- If `ends_wait` is 1, the wait for `segment.ms` begins again: see dirty_bytes.lua.
--
-- KEYS     log state times aborted janitor compacted compacted_times
-- ARGV     topic_id holder lease_ms:int rid after indexed:int entries_max:int bytes_max:int
-- ARGV     cleaned cleaned_written base:int time_at lost_time:int tombstones horizons ends_wait:int
-- RETURNS  outcome last_id
-- USES     clock allow_when_full lease copy_tail trim_to

allow_when_full(janitor)
if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then return {'lost', after} end
-- An earlier call of this compaction has replaced the log already.
if redis.call('HGET', state, 'swapped') == holder then
  return {remove_aborted(aborted, cleaned) and 'more' or 'done', after}
end
if after == '' or stream_end(compacted) ~= after then return {'lost', after} end

-- Copy the newest batches, and the entries of the time index after the offset `indexed`.
local newest = redis.call('ZREVRANGE', times, 0, entries_max, 'WITHSCORES')
if #newest > 2 * entries_max and tonumber(string.match(newest[2 * entries_max + 1], '^(%d+)')) > indexed then
  return {'behind', after}
end
local last_id, _, ended = copy_tail(log, compacted, after, entries_max, bytes_max)
if not ended then return {'behind', last_id} end
for i = 1, #newest, 2 do
  local entry, score = newest[i], newest[i + 1]
  if tonumber(string.match(entry, '^(%d+)')) <= indexed then break end
  redis.call('ZADD', compacted_times, score, entry)
end

-- Replace the log and its time index.
redis.call('UNLINK', log, times)
redis.call('RENAME', compacted, log)
if redis.call('EXISTS', compacted_times) == 1 then redis.call('RENAME', compacted_times, times) end
local trimmed = math.max(base, tonumber(redis.call('HGET', state, 'trimmed')))
if lost_time == 1 and redis.call('HGET', state, 'time_at') == time_at then redis.call('HSET', state, 'time_at', -1) end
if ends_wait == 1 then redis.call('HDEL', state, 'dirty_since') end
redis.call('HSET', state, 'tombstones', tombstones, 'end_tombstones', 0) -- dirty_bytes.lua adds them up
redis.call('HSET', state, 'trimmed', string.format('%.0f', trimmed), 'cleaned', cleaned,
  'cleaned_written', cleaned_written, 'swapped', holder,
  'horizons', string.format('%s%s:%.0f', horizons, cleaned, clock()))
return {remove_aborted(aborted, cleaned) and 'more' or 'done', last_id}
