-- cancel_delayed: cancels the record with a unique key, unless a member of the group handles it, or it has ended.
--
-- The key is free at once. If the record is in the log, it stays there, but no member handles it: see begin_unique.lua.
--
-- `call_id` has 16 characters, and is the same if the call is repeated. Then `cancelled` is the same for two minutes.
--
-- If `expected_id` is not empty, a record with another id is not cancelled. Without a `unique_key`, the record with
-- this id is cancelled, but only if it is not in the log yet.
--
-- `record_id` is the id of the cancelled record; a repeated call returns `expected_id`. If the record was not in the
-- log, `batch` contains it, and `offset` is -1.
--
-- KEYS     state shares held delayed delayed_batches unique
-- ARGV     group unique_key call_id expected_id
-- RETURNS  cancelled record_id batch offset
-- USES     clock share_ranges delayed unique_keys write_for_wait

if is_done(delayed, call_id) then
  write_for_wait(unique)
  local cancelled_offset = string.match(redis.call('HGET', unique, expected_id) or '', '^cancelled (%d+)')
  return {1, expected_id, '', tonumber(cancelled_offset or -1)}
end
if unique_key ~= '' and expected_id ~= '' then unique_key = find_stored_key(unique, unique_key, expected_id) end
local record_id, offset = string.match(redis.call('HGET', unique, unique_key) or '', '^(%S+) (%-?%d+)')
if unique_key == '' and redis.call('HEXISTS', delayed_batches, expected_id) == 1 then
  record_id = expected_id
  offset = '-1'
end
local has_key = expected_id == '' or record_id == expected_id
if not has_key and unique_key == '' then return {0, '', '', -1} end
if not has_key then -- a later record may have taken it over
  record_id = expected_id
  offset = string.match(redis.call('HGET', unique, expected_id) or '', '^begun (%d+)')
end
if not offset then return {0, '', '', -1} end

-- Returns whether the record in the log is deleted, finished or dead, or a member has begun it and still has its lock.
local function is_too_late()
  local local_start, first_offset = unpack(redis.call('HMGET', state, 'start', 'first'))
  if tonumber(offset) < tonumber(first_offset or local_start or 0) then return true end
  local next_offset = share_of(shares, group)
  if not next_offset or tonumber(offset) >= next_offset then return false end
  local stored_range = redis.call('ZREVRANGEBYSCORE', held, offset, '-inf', 'LIMIT', 0, 1)[1]
  if not stored_range then return true end
  local _, last, _, due_ms, owner = read_range(stored_range)
  if last < tonumber(offset) or string.sub(owner, 1, 1) == DEAD then return true end
  local mark = redis.call('HGET', unique, record_id)
  return owner ~= FREE and due_ms > clock() and mark and not string.find(mark, ' idle$')
end

local batch = redis.call('HGET', delayed_batches, record_id) or ''
if offset == '-1' then -- not in the log yet
  redis.call('ZREM', delayed, record_id .. unique_key)
  redis.call('HDEL', delayed_batches, record_id)
  keep_ids(delayed, {record_id}, clock()) -- so that a repeated delay.lua does not store it again
  if unique_key ~= '' then keep_ids(delayed, {'cancelled ' .. record_id}, clock()) end -- for find_record.lua
else
  if is_too_late() then return {0, '', '', -1} end
  redis.call('HSET', unique, record_id, 'cancelled ' .. offset)
end
if has_key then redis.call('HDEL', unique, unique_key) end
keep_ids(delayed, {call_id}, clock())
return {1, record_id, batch, tonumber(offset)}
