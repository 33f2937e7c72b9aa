-- delay: stores a record that is appended to the log later, when it is due.
--
-- It is due at `due_ms`. If that is 0, it is due `delay_ms` from now, so that the clock of the sender does not matter.
--
-- The record has an `id` of 16 characters, the same if a call is repeated, which is possible for two minutes after the
-- record is in the log.
--
-- If `unique_key` is not empty, and a record that has it is not finished by the group, nothing is stored and `id` is
-- that of the other record. But the record `ended_id` does not keep its key: its job has ended, and a result is stored
-- before its record is finished.
--
-- KEYS     state shares held delayed delayed_batches unique
-- ARGV     topic_id group id due_ms:int delay_ms:int unique_key ended_id batch
-- RETURNS  id
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed write_for_wait

local NUMBERS = 2147483648 -- so many fit in a batch
local SAMPLES = 5 -- each call looks at so many unique keys, and deletes those that are free

local stored_topic_id, local_start, first_offset = unpack(redis.call('HMGET', state, 'id', 'start', 'first'))
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
if is_done(delayed, id) or redis.call('HEXISTS', delayed_batches, id) == 1 then
  write_for_wait(unique)
  return id
end
if due_ms == 0 then due_ms = clock() + delay_ms end

-- Returns whether the unique key of the record at an offset is free again. The offset is -1 while it is delayed.
local function is_free(offset)
  return offset >= 0 and is_finished(shares, group, held, tonumber(first_offset or local_start), offset)
end

if unique_key ~= '' then
  local other_id, offset = string.match(redis.call('HGET', unique, unique_key) or '', '^(%S+) (%-?%d+)')
  if other_id and other_id ~= ended_id and (other_id == id or not is_free(tonumber(offset))) then
    write_for_wait(unique)
    return other_id
  end
  local samples = redis.call('HRANDFIELD', unique, SAMPLES, 'WITHVALUES')
  for i = 1, #samples, 2 do
    local sample_offset = tonumber(string.match(samples[i + 1], '^%S+ (%-?%d+)'))
    if is_free(sample_offset) then redis.call('HDEL', unique, samples[i]) end
  end
  redis.call('HSET', unique, unique_key, id .. ' -1')
end

local number = redis.call('HINCRBY', state, 'delays', 1) % NUMBERS
store_delayed(delayed, delayed_batches, id, unique_key, due_ms, with_number(batch, number))
if redis.call('ZRANGE', delayed, 0, 0)[1] == id .. unique_key then announce_delayed(shares) end
return id
