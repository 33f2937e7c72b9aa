-- move_share: lets a share group continue at an offset of a partition. Its locks there end. With `offset` -1, the group
-- forgets the partition.
--
-- `existed` is 1 if the group had read the partition before.
--
-- KEYS     state shares held due free cancelled parked
-- ARGV     topic_id group offset:int
-- RETURNS  existed
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic share_ranges

local id = redis.call('HGET', state, 'id')
if id ~= topic_id then return wrong_topic(id) end
local existed = redis.call('HEXISTS', shares, group)
redis.call('UNLINK', held, due, parked)
local _, _, share_flags = share_of(shares, group)
if offset < 0 then
  redis.call('HDEL', shares, group)
  redis.call('UNLINK', cancelled)
else
  store_share(shares, group, offset, 0, share_flags)
end
announce_free(free)
return existed
