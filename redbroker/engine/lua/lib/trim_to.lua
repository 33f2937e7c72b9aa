-- trim_to: moves the log start offset, and removes some of the entries below it.
--
-- One call removes about `entries_max` entries or `bytes_max` bytes, because Redis serves no other client meanwhile.
-- It returns how many entries it removed (0 if none are left) and how many bytes were trimmed in total.
--
-- `partition` has these fields of the state: start, next, written, batches, trimmed. `first` is the log start offset if
-- older records are in the bucket.
--
-- If nothing changes, nothing is written. Otherwise the first write is a removal (see allow_when_full.lua).
--
-- USES     epoch_at allow_when_full
local NODE_ENTRIES_MAX = 16384
local ABORTED_MAX = 2000

-- Removes the oldest aborted transactions whose marker is below an offset. Returns whether more are left.
--
-- One call removes a limited number, because Redis serves no other client meanwhile. What is left does no harm: readers
-- ignore a transaction whose marker is not in the log.
local function remove_aborted(aborted, before)
  local below = redis.call('ZCOUNT', aborted, '-inf', '(' .. before)
  if below > 0 then redis.call('ZREMRANGEBYRANK', aborted, 0, math.min(below, ABORTED_MAX) - 1) end
  return below > ABORTED_MAX
end

local function trim_to(log, state, epochs, times, aborted, start, partition, entries_max, bytes_max)
  local epoch = epoch_at(log, state, epochs, start)
  local first_kept_id = string.format('%s-%.0f', epoch, start)
  local average_batch_bytes = tonumber(partition.written) / math.max(1, tonumber(partition.batches))
  local entries_in_bytes_max = bytes_max / math.max(1, average_batch_bytes)
  local limit = math.max(1, math.floor(math.min(entries_max, entries_in_bytes_max)))
  local removed = 0
  -- '~' removes only whole nodes, whose size is a setting of the server. So the limit grows until one fits.
  while removed == 0 and limit <= NODE_ENTRIES_MAX do
    removed = redis.call('XTRIM', log, 'MINID', '~', first_kept_id, 'LIMIT', limit)
    limit = 4 * limit
  end
  if removed == 0 then -- less than a node is left
    removed = redis.call('XTRIM', log, 'MINID', '=', first_kept_id)
  end
  local trimmed = tonumber(partition.trimmed)
  if removed == 0 and start == tonumber(partition.start) then return 0, trimmed end

  allow_when_full(state)
  redis.call('HSET', state, 'start', string.format('%.0f', start))
  -- The newest index entry below the start has the number of trimmed bytes. Then all entries below it are removed.
  for _ = 1, math.max(entries_max, removed) do
    local index_entry = redis.call('ZRANGE', times, 0, 0)[1]
    if not index_entry then break end
    local last_offset, written = string.match(index_entry, '^(%d+):(%d+)')
    if tonumber(last_offset) >= start then break end
    redis.call('ZREM', times, index_entry)
    trimmed = math.max(trimmed, tonumber(written))
  end
  if start == tonumber(partition.next) then trimmed = tonumber(partition.written) end
  redis.call('HSET', state, 'trimmed', string.format('%.0f', trimmed))
  remove_aborted(aborted, string.format('%.0f', start))
  -- Epochs that ended at or below the start are not needed any more.
  if partition.first then epoch = epoch_at(log, state, epochs, partition.first) end
  redis.call('ZREMRANGEBYSCORE', epochs, '-inf', '(' .. (redis.call('ZSCORE', epochs, epoch) or 0))
  return removed, trimmed
end
