-- replace_object: lets the log of a partition use another object for the same offsets.

-- Returns false if the log does not have the old name. The counter `replaced` makes readers forget the names they know.
local function replace_object(state, objects, old_name, new_name)
  local last_offset = redis.call('ZSCORE', objects, old_name)
  if not last_offset then return false end
  redis.call('ZREM', objects, old_name)
  redis.call('ZADD', objects, last_offset, new_name)
  redis.call('HINCRBY', state, 'replaced', 1)
  return true
end
