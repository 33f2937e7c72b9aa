-- first_unfinished: returns the first offset that one of the share groups of a partition has not finished.
--
-- It is the log start offset if `group` has not read the partition. It forgets cancelled records that are deleted.
-- With `is_alone`, only `group` counts.
--
-- KEYS     state shares cancelled
-- ARGV     topic_id group is_alone:int
-- RETURNS  offset
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic share_keys share_ranges

local id, local_start, first_offset = unpack(redis.call('HMGET', state, 'id', 'start', 'first'))
if id ~= topic_id then return wrong_topic(id) end
local undeclared = undeclared_shares(shares)
if undeclared then return undeclared end
local log_start = tonumber(first_offset or local_start)
if redis.call('HEXISTS', shares, group) == 0 then return log_start end
redis.call('ZREMRANGEBYSCORE', cancelled, '-inf', log_start - 1)
local offset = math.huge
local groups = is_alone == 1 and {group} or redis.call('HKEYS', shares)
for _, share_group in ipairs(groups) do
  local held = shares .. ':' .. share_group .. ':held'
  local group_offset = first_in_flight(held, log_start) or share_of(shares, share_group)
  offset = math.min(offset, group_offset)
end
return math.max(log_start, offset)
