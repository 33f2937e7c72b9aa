-- list_delayed: returns up to `count` delayed records with their due times, after `after_ms` and `after_id`.
--
-- Very many records can have the same time, so a binary search finds the id among them.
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
  if id <= after_id then
    low = middle + 1
  else
    high = middle
  end
end
local later, late = count_delayed(delayed, after_ms)
local delayed_count = later + late -- after these, `delayed` has the ids of finished calls
local last_rank = math.min(low + count, delayed_count) - 1
if last_rank < low then return {} end
return redis.call('ZRANGE', delayed, low, last_rank, 'WITHSCORES')
