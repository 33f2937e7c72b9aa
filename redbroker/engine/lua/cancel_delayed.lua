-- cancel_delayed: cancels the record with a unique key, unless a member of the group handles it, or it has ended.
--
-- The key is free at once. If the record is in the log, it stays there, but no member handles it: see begin_unique.lua.
--
-- `id` has 16 characters, and is the same if the call is repeated. Then `cancelled` is the same for two minutes.
-- `record` is the id of the record, and `batch` has it if it was not in the log. A repeated call returns `only`.
-- If `only` is not empty, a record with another id stays. Without a `unique_key`, this is the record, if it is not in
-- the log. `offset` is -1 then.
--
-- KEYS     state shares held delayed delayed_batches unique
-- ARGV     group unique_key id only
-- RETURNS  cancelled record batch offset
-- USES     clock share_ranges delayed write_for_wait

if is_done(delayed, id) then
  write_for_wait(unique)
  return {1, only, '', tonumber(string.match(redis.call('HGET', unique, only) or '', '^cancelled (%d+)') or -1)}
end
local record, offset = string.match(redis.call('HGET', unique, unique_key) or '', '^(%S+) (%-?%d+)')
if unique_key == '' and redis.call('HEXISTS', delayed_batches, only) == 1 then record, offset = only, '-1' end
if not record or (only ~= '' and record ~= only) then return {0, '', '', -1} end

local function is_too_late()
  local local_start, first_offset = unpack(redis.call('HMGET', state, 'start', 'first'))
  if tonumber(offset) < tonumber(first_offset or local_start or 0) then return true end
  local next_offset = share_of(shares, group)
  if not next_offset or tonumber(offset) >= next_offset then return false end
  local text = redis.call('ZREVRANGEBYSCORE', held, offset, '-inf', 'LIMIT', 0, 1)[1]
  if not text then return true end
  local _, last, _, due_ms, owner = read_range(text)
  if last < tonumber(offset) or string.sub(owner, 1, 1) == DEAD then return true end
  return owner ~= FREE and due_ms > clock() and redis.call('HEXISTS', unique, record) == 1
end

local batch = redis.call('HGET', delayed_batches, record) or ''
if offset == '-1' then
  redis.call('ZREM', delayed, record .. unique_key)
  redis.call('HDEL', delayed_batches, record)
  keep_ids(delayed, {record}, clock()) -- so that a repeated delay.lua does not store it again
  if unique_key ~= '' then keep_ids(delayed, {'cancelled ' .. record}, clock()) end -- for find_record.lua
else
  if is_too_late() then return {0, '', '', -1} end
  redis.call('HSET', unique, record, 'cancelled ' .. offset)
end
redis.call('HDEL', unique, unique_key)
keep_ids(delayed, {id}, clock())
return {1, record, batch, tonumber(offset)}
