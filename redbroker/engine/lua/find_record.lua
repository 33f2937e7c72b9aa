-- find_record: returns the status of a record that a share group should handle, by its id or its offset.
--
-- If `offset` is -1, the record was stored by delay.lua with `id` and `unique_key`. The result has the offset, if the
-- record is in the log and was not finished long ago. `status` is one of
--
--   waiting     it is delayed, and not in the log yet
--   unfinished  it is in the log, and a member handles it now or later
--   cancelled   see cancel_delayed.lua and change_record.lua
--   deleted     the log begins after it
--   finished    a member has finished it, or the group has skipped it
--   unknown     it is neither waiting nor unfinished. Nothing else is stored any more
--
-- KEYS     state shares held delayed unique cancelled
-- ARGV     topic_id group id unique_key offset:int
-- RETURNS  status offset
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic share_ranges unique_keys

local stored_topic_id, local_start, first_offset, log_end =
  unpack(redis.call('HMGET', state, 'id', 'start', 'first', 'next'))
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
if offset < 0 then
  local mark = redis.call('HGET', unique, id) or ''
  if string.match(mark, '^cancelled') then
    return {'cancelled', -1}
  end
  unique_key = find_stored_key(unique, unique_key, id)
  local record_id, stored_offset = string.match(redis.call('HGET', unique, unique_key) or '', '^(%S+) (%-?%d+)')
  if record_id ~= id then stored_offset = string.match(mark, '^begun (%d+)') end -- its key may have been taken over
  if not stored_offset then
    local was_cancelled = redis.call('ZSCORE', delayed, 'cancelled ' .. id)
    return {was_cancelled and 'cancelled' or 'unknown', -1}
  end
  offset = tonumber(stored_offset)
  if offset < 0 then
    local is_waiting = redis.call('ZSCORE', delayed, id .. unique_key)
    return {is_waiting and 'waiting' or 'unknown', -1}
  end
end
local log_start = tonumber(first_offset or local_start)
if offset < log_start then return {'deleted', offset} end
if offset >= tonumber(log_end) then return {'unknown', -1} end -- a failover has lost it
local _, _, share_flags = share_of(shares, group)
if has_cancelled(share_flags) and redis.call('ZSCORE', cancelled, string.format('%.0f', offset)) then
  return {'cancelled', offset}
end
return {is_finished(shares, group, held, log_start, offset) and 'finished' or 'unfinished', offset}
