-- list_delayed: returns up to `count` members of `delayed` with their times: those after a time and an id.
--
-- Very many records can have the same time, so it bisects.
--
-- KEYS     delayed
-- ARGV     after_ms:int after_id count:int
-- RETURNS  member_and_time...
-- USES     delayed

local low = redis.call('ZCOUNT', delayed, '-inf', string.format('(%.0f', after_ms))
local high = redis.call('ZCOUNT', delayed, '-inf', after_ms)
while low < high do
  local middle = math.floor((low + high) / 2)
  local id = string.sub(redis.call('ZRANGE', delayed, middle, middle)[1], 1, ID)
  if id <= after_id then low = middle + 1 else high = middle end
end
local later, late = count_delayed(delayed, after_ms)
local last = math.min(low + count, later + late) - 1
return last < low and {} or redis.call('ZRANGE', delayed, low, last, 'WITHSCORES')
