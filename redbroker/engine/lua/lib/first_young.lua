-- first_young: returns the offset from which batches may have been appended at `cutoff_ms` or later, whatever their
-- timestamps are, and the counter `written` there. Both are infinite if there is no such batch.
--
-- It knows only the batches that lib/note_write_time.lua has noted.
local function first_young(state, cutoff_ms)
  local offset, written = math.huge, math.huge
  local marks = redis.call('HGET', state, 'write_times') or ''
  for mark_offset, mark_written, time_ms in string.gmatch(marks, '(%d+):(%d+):(%d+)') do -- the newest first
    if tonumber(time_ms) < cutoff_ms then break end
    offset, written = tonumber(mark_offset), tonumber(mark_written)
  end
  return offset, written
end
