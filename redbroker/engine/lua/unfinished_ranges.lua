-- unfinished_ranges: returns which records the share groups of a partition have not finished, from an offset on.
--
-- Each of the `ranges` has a first and a last offset. All other records before `known_end` are finished, and the next
-- call begins there. With `is_end`, one of the groups has not acquired the records from there on.
-- With `is_alone`, only `own_group` counts.
--
-- KEYS     state shares
-- ARGV     topic_id offset:int own_group is_alone:int
-- RETURNS  known_end is_end ranges
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic share_keys share_ranges

local id = redis.call('HGET', state, 'id')
if id ~= topic_id then return wrong_topic(id) end
local undeclared = undeclared_shares(shares)
if undeclared then return undeclared end
if redis.call('HEXISTS', shares, own_group) == 0 then return {0, 1, {}} end
local groups = is_alone == 1 and {own_group} or redis.call('HKEYS', shares)
local offset_string = string.format('%.0f', offset)
local acquired_end = math.huge -- all groups have acquired the records before it
local listed_end = math.huge -- `ranges` is complete before it
local ranges = {}
for _, group in ipairs(groups) do
  local held = shares .. ':' .. group .. ':held'
  local stored_ranges = redis.call('ZRANGEBYSCORE', held, '(' .. offset_string, '+inf', 'LIMIT', 0, RANGES_MAX)
  if #stored_ranges == RANGES_MAX then
    local last_range_start = read_range(stored_ranges[RANGES_MAX])
    listed_end = math.min(listed_end, last_range_start)
  end
  -- The last range that begins at or before the offset can reach beyond it.
  stored_ranges[#stored_ranges + 1] = redis.call('ZREVRANGEBYSCORE', held, offset_string, '-inf', 'LIMIT', 0, 1)[1]
  for _, stored_range in ipairs(stored_ranges) do
    local first, last = read_range(stored_range)
    ranges[#ranges + 1] = {first, last}
  end
  local next_offset = share_of(shares, group)
  acquired_end = math.min(acquired_end, next_offset)
end
local is_end = acquired_end <= listed_end and 1 or 0
return {math.min(acquired_end, listed_end), is_end, ranges}
