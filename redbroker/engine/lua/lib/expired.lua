-- expired: returns the offset up to which retention_ms and retention_bytes (-1: no limit) expire the batches in Redis.
--
-- By time, it is exact to the batch. By size, it is exact to an index entry (64 batches or 1 MiB), and never keeps
-- less than retention_bytes.
--
-- As in Kafka, a batch expires only after all batches before it. A batch without a timestamp is as old as the
-- youngest batch before it. If no batch has a timestamp, their age counts from the call that first saw them: then the
-- third result is the new value of the field `untimed`.
--
-- The batches of stream tasks also stay for retention_ms after they were appended (see lib/write_times.lua). Those from
-- `owed_from` on do not expire by time at all (-1: none are owed; see janitor/owed.py).
--
-- One call reads at most `scan_max` batches. The second result is true if there may be more expired ones.
--
-- `partition` has these fields of the state: start, next, written, trimmed, time, untimed.
--
-- USES     clock epoch_at write_times
local SCAN_BYTES = 1048576

-- Returns the offset after an entry of the time index, and the bytes that were written up to there.
local function parse_index_entry(entry)
  local last_offset, written = string.match(entry, '^(%d+):(%d+)')
  return tonumber(last_offset) + 1, tonumber(written)
end

-- Returns the offset from which batches stay although their timestamps are before `cutoff_ms`. It can be infinite.
local function first_kept_by_time(state, cutoff_ms, owed_from)
  local young_offset = first_young(state, cutoff_ms)
  return owed_from >= 0 and math.min(young_offset, owed_from) or young_offset
end

-- Returns the new log start offset, whether more batches may have expired, and the new value of `untimed` or nil.
local function find_expired(log, state, epochs, times, partition, retention_ms, retention_bytes, scan_max,
  owed_from)
  local log_start = tonumber(partition.start)
  local log_end = tonumber(partition.next)
  local written = tonumber(partition.written)
  local new_start = log_start
  local may_have_more = false
  local untimed = nil

  -- By size: a binary search in the time index.
  if retention_bytes >= 0 and written - tonumber(partition.trimmed) > retention_bytes then
    local low = 0 -- entries with a rank below it are expired
    local high = redis.call('ZCARD', times)
    while low < high do
      local middle = math.floor((low + high) / 2)
      local offset, written_there = parse_index_entry(redis.call('ZRANGE', times, middle, middle)[1])
      if written_there <= written - retention_bytes then
        low = middle + 1
        new_start = math.max(new_start, offset)
      else
        high = middle
      end
    end
  end

  -- By time: batches before `cutoff_ms` are expired.
  if retention_ms < 0 or log_start == log_end then return new_start, may_have_more, untimed end
  local cutoff_ms = clock() - retention_ms
  local start_by_size = new_start
  local largest_time = tonumber(partition.time)
  if largest_time < 0 then -- no batch has a timestamp
    local seen_ms, seen_end = string.match(partition.untimed or '', '^(%d+) (%d+)')
    if not seen_end or tonumber(seen_ms) < cutoff_ms then
      new_start = math.max(new_start, tonumber(seen_end or 0))
      local now = cutoff_ms + retention_ms
      untimed = string.format('%.0f %.0f', now, log_end)
    end
  elseif largest_time < cutoff_ms then
    new_start = log_end
  else
    -- Skip to the last expired entry of the time index, and read the batches after it one by one.
    local index_entry, index_time =
      unpack(redis.call('ZREVRANGEBYSCORE', times, string.format('(%.0f', cutoff_ms), 0, 'WITHSCORES', 'LIMIT', 0, 1))
    local largest_time_so_far = -1
    if index_entry then
      largest_time_so_far = tonumber(index_time)
      local offset_after_entry = parse_index_entry(index_entry)
      new_start = math.max(new_start, offset_after_entry)
    end
    local from_id = string.format('%s-%.0f', epoch_at(log, state, epochs, new_start), new_start)
    local scanned_bytes = 0
    may_have_more = true
    for _ = 1, scan_max do
      local entry = redis.call('XRANGE', log, from_id, '+', 'COUNT', 1)[1]
      if not entry then
        may_have_more = false
        break
      end
      local entry_id = entry[1]
      local batch = entry[2][2]
      local max_timestamp = struct.unpack('>i8', batch, 36)
      largest_time_so_far = math.max(largest_time_so_far, max_timestamp)
      if largest_time_so_far >= cutoff_ms then
        may_have_more = false
        break
      end
      from_id = '(' .. entry_id
      scanned_bytes = scanned_bytes + #batch
      if largest_time_so_far >= 0 then
        new_start = tonumber(string.match(entry_id, '%-(%d+)$')) + 1
      end
      if scanned_bytes > SCAN_BYTES then break end
    end
  end
  if new_start > start_by_size then
    local kept_offset = first_kept_by_time(state, cutoff_ms, owed_from)
    if kept_offset < new_start then return math.max(start_by_size, kept_offset), false, untimed end
  end
  return new_start, may_have_more, untimed
end

-- Stores the third result of `find_expired`, also if Redis is full.
local function store_untimed(state, untimed)
  redis.call('HDEL', state, 'untimed') -- first a removal: see allow_when_full.lua
  redis.call('HSET', state, 'untimed', untimed)
end
