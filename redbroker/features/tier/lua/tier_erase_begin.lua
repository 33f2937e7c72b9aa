-- tier_erase_begin: takes the lease of a partition for an erasure in the bucket, unless another holder has it.
--
-- A copy that has lost its lease may still upload its object. `discarded` has the names of such objects, among those of
-- all that were discarded within `upload_ms`. If `taken` is 0, nothing follows.
--
-- KEYS     state janitor waste
-- ARGV     topic_id holder lease_ms:int upload_ms:int
-- RETURNS  taken replication_id discarded
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock lease leader_epoch allow_when_full discard_objects

local id, copying = unpack(redis.call('HMGET', state, 'id', 'copying'))
if id ~= topic_id then return wrong_topic(id) end
local now = clock()
if not is_lease_free(janitor, holder, now) then return {0} end
allow_when_full(state)
if copying then
  redis.call('HDEL', state, 'copying')
  discard_object(waste, copying)
end
store_lease(janitor, holder, now + lease_ms)
local discarded = redis.call('ZRANGEBYSCORE', waste, string.format('%.0f', now + DELAY_MS - upload_ms),
  string.format('%.0f', clock() + DELAY_MS))
return {1, replication_id(replication_info()), discarded}
