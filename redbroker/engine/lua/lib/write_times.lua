-- write_times: remembers when stream tasks have appended batches, so that these do not age by their old timestamps.
--
-- The field `write_times` has entries, the newest first: "<offset>:<written>:<ms> …". Such batches from the offset of
-- an entry up to that of the next one were appended at its time or earlier.
--
-- A new entry is dated a second ahead, so most appends write none. Beyond 100 entries, two neighbours become one with
-- the later time: records can stay longer than their retention, but never shorter.
--
-- The field `late_times` has the same entries for other batches with an old timestamp. Retention ignores them. They
-- show a broadcast handler what was appended since its start (app/handlers/broadcast/positions.py).
--
-- USES     clock

-- Notes in `field` that batches were appended just now. `offset` and `written` say where they begin.
local function note_write_time(state, field, log_start, offset, written)
  local AHEAD_MS, ENTRIES_MAX = 1000, 100
  local stored = redis.call('HGET', state, field) or ''
  local now = clock()
  if now <= tonumber(string.match(stored, '^%d+:%d+:(%d+)') or 0) then return end

  local places = {offset .. ':' .. written}
  local times_ms = {now + AHEAD_MS}
  local newer_offset = tonumber(offset)
  for entry_offset, entry_written, time_ms in string.gmatch(stored, '(%d+):(%d+):(%d+)') do
    if newer_offset <= log_start then break end -- the batches of this entry and of all older ones are deleted
    places[#places + 1] = entry_offset .. ':' .. entry_written
    times_ms[#times_ms + 1] = tonumber(time_ms)
    newer_offset = tonumber(entry_offset)
  end

  -- Merge the two entries that together cover the shortest time. Young entries count more, so that a retention that is
  -- shortened later still frees memory in time.
  if #places > ENTRIES_MAX then
    local best, lowest_cost = nil, math.huge
    for i = 1, #places - 2 do
      local age_ms = times_ms[1] - times_ms[i] + AHEAD_MS
      local cost = (times_ms[i] - times_ms[i + 2]) / math.sqrt(age_ms)
      if cost < lowest_cost then best, lowest_cost = i, cost end
    end
    table.remove(places, best)
    table.remove(times_ms, best + 1)
  end

  local entries = {}
  for i, place in ipairs(places) do entries[i] = string.format('%s:%.0f', place, times_ms[i]) end
  redis.call('HSET', state, field, table.concat(entries, ' '))
end

-- Returns the offset from which noted batches may have been appended at `cutoff_ms` or later, and the counter `written`
-- there. Both are infinite if there is no such batch.
local function first_young(state, cutoff_ms)
  local offset, written = math.huge, math.huge
  local entries = redis.call('HGET', state, 'write_times') or ''
  for entry_offset, entry_written, time_ms in string.gmatch(entries, '(%d+):(%d+):(%d+)') do -- the newest first
    if tonumber(time_ms) < cutoff_ms then break end
    offset, written = tonumber(entry_offset), tonumber(entry_written)
  end
  return offset, written
end
