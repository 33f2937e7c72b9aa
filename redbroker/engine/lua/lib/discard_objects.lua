-- discard_objects: removes objects of the bucket that a partition does not need any more.
--
-- Their names move to `waste`, and a worker deletes them after DELAY_MS: clients may still read them, and Redis may
-- restart without the last seconds.
--
-- USES     clock
local OBJECTS_MAX, DELAY_MS = 500, 3600000

-- Schedules one object for deletion after DELAY_MS.
local function discard_object(waste, name)
  redis.call('ZADD', waste, string.format('%.0f', clock() + DELAY_MS), name)
end

-- Discards the objects that end before an offset, at most OBJECTS_MAX. Returns how many. With `state`, it also updates
-- `first_written`: the counter `written` where the oldest remaining object begins.
local function discard_objects(objects, waste, before, state)
  local names = redis.call('ZRANGEBYSCORE', objects, '-inf', string.format('(%.0f', before), 'LIMIT', 0, OBJECTS_MAX)
  if #names == 0 then return 0 end
  local due, entries = string.format('%.0f', clock() + DELAY_MS), {}
  for _, name in ipairs(names) do
    entries[#entries + 1] = due
    entries[#entries + 1] = name
  end
  redis.call('ZREMRANGEBYRANK', objects, 0, #names - 1)
  redis.call('ZADD', waste, unpack(entries))
  if state and redis.call('EXISTS', objects) == 1 then
    redis.call('HSET', state, 'first_written', string.match(names[#names], '^%d+%-%d+%-%d+c?%-%d+%-(%d+)'))
  elseif state then
    redis.call('HDEL', state, 'first_written')
  end
  return #names
end

-- Moves the log start offset of a partition whose older records are in the bucket. Records that were deleted are not
-- copied any more.
local function move_first(state, log_start)
  redis.call('HDEL', state, 'lost') -- see allow_when_full.lua
  local text = string.format('%.0f', log_start)
  redis.call('HSET', state, 'first', text)
  local copied, trimmed = unpack(redis.call('HMGET', state, 'tiered', 'trimmed'))
  if copied and tonumber(copied) < log_start then
    redis.call('HSET', state, 'tiered', text, 'tiered_written', trimmed)
  end
end
