-- find_timestamp: finds the first batch whose largest timestamp is at or after `target`.
--
-- The time index is sparse: it has the largest timestamp up to some offsets. The search begins after the last index
-- entry below `target`, but not before `first_offset`, and reads at most `batches_max` batches. `next_offset` is where
-- the next call must continue, or -1.
--
-- KEYS     log state epochs times
-- ARGV     topic_id target:int first_offset:int batches_max:int
-- RETURNS  found next_offset leader_epoch id fields
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic epoch_at

local id, log_end, log_start, largest_time, epoch =
  unpack(redis.call('HMGET', state, 'id', 'next', 'start', 'time', 'epoch'))
if id ~= topic_id then return wrong_topic(id) end
epoch = tonumber(epoch)
if tonumber(largest_time) < target then return {0, -1, epoch} end

local offset = math.max(tonumber(log_start), first_offset)
local index_entry = redis.call('ZREVRANGEBYSCORE', times, string.format('(%.0f', target), '-inf', 'LIMIT', 0, 1)[1]
if index_entry then offset = math.max(offset, tonumber(string.match(index_entry, '^(%d+)')) + 1) end
if offset >= tonumber(log_end) then return {0, -1, epoch} end

local from_id = string.format('%s-%.0f', epoch_at(log, state, epochs, offset), offset)
for _ = 1, batches_max do
  local entry = redis.call('XRANGE', log, from_id, '+', 'COUNT', 1)[1]
  if not entry then return {0, -1, epoch} end
  local entry_id = entry[1]
  local fields = entry[2]
  local max_timestamp = struct.unpack('>i8', fields[2], 36)
  if max_timestamp >= target then return {1, -1, epoch, entry_id, fields} end
  from_id = '(' .. entry_id
  offset = tonumber(string.match(entry_id, '%-(%d+)$')) + 1
end
return {0, offset, epoch}
