-- copy_tail: copies the entries of a log after the ID `through` to another stream, up to a number of entries and
-- bytes.
--
-- Returns the last ID that was copied, the bytes that were copied, and whether the end of the log was reached.
local function copy_tail(log, compacted, through, entries_max, bytes_max)
  local bytes = 0
  for _ = 1, entries_max do
    local entry = redis.call('XRANGE', log, '(' .. through, '+', 'COUNT', 1)[1]
    if not entry then return through, bytes, true end
    if bytes >= bytes_max then return through, bytes, false end
    -- An entry is {ID, {field, batch}}.
    redis.call('XADD', compacted, entry[1], unpack(entry[2]))
    through, bytes = entry[1], bytes + #entry[2][2]
  end
  return through, bytes, #redis.call('XRANGE', log, '(' .. through, '+', 'COUNT', 1) == 0
end

-- Returns the last ID of a stream, or an empty string.
local function stream_end(stream)
  local last = redis.call('XREVRANGE', stream, '+', '-', 'COUNT', 1)[1]
  return last and last[1] or ''
end
