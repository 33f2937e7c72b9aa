-- trim: moves the log start offset of a partition to `before`, and removes some of the entries below it.
--
-- As in Kafka, the batch that holds the new start offset stays whole. `removed` is 0 if no entries are left to
-- remove. If older records are in the bucket, their objects are deleted later.
--
-- KEYS     log state epochs times aborted objects waste
-- ARGV     topic_id before:int entries_max:int bytes_max:int
-- RETURNS  log_start removed
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID OFFSET_OUT_OF_RANGE
-- USES     reject wrong_topic trim_to discard_objects

local id, log_end, local_start, written, trimmed, batches, first =
  unpack(redis.call('HMGET', state, 'id', 'next', 'start', 'written', 'trimmed', 'batches', 'first'))
if id ~= topic_id then return wrong_topic(id) end
if before < 0 or before > tonumber(log_end) then
  return reject('OFFSET_OUT_OF_RANGE', 'the log ends at offset ' .. log_end)
end
local log_start = math.max(tonumber(first or local_start), before)
local partition = {next = log_end, start = local_start, written = written, trimmed = trimmed, batches = batches,
  first = first and string.format('%.0f', log_start)}
local new_local_start = math.max(tonumber(local_start), log_start)
local removed = trim_to(log, state, epochs, times, aborted, new_local_start, partition, entries_max, bytes_max)
if first then -- the partition is tiered
  if log_start > tonumber(first) then move_first(state, log_start) end
  discard_objects(objects, waste, log_start, state)
end
return {log_start, removed}
