-- confirm_end: returns the log end, and writes, so that a WAIT after it confirms this log end.
--
-- When the replicas have acknowledged this write, they have all records before the log end. It is then the high
-- watermark (watermark.py).
--
-- The write stores the high watermark that the caller knows. Other workers can then use it, also after the last
-- replica is gone.
--
-- `least` is how many replicas must be in sync.
--
-- KEYS     state epochs
-- ARGV     topic_id replicas:int least:int non_replicas watermark_epoch:int watermark
-- RETURNS  log_start leader_epoch log_end written replication_id
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID NOT_ENOUGH_REPLICAS
-- USES     reject wrong_topic allow_when_full leader_epoch in_sync_replicas high_watermark

local id, stored_rid, stored_epoch, log_end, log_start, written, bumped, confirmed, first =
  unpack(redis.call('HMGET', state, 'id', 'rid', 'epoch', 'next', 'start', 'written', 'bumped', 'confirmed',
    'first'))
if id ~= topic_id then return wrong_topic(id) end
local info = replication_info()
if in_sync_replicas(info, non_replicas) < least then
  return reject('NOT_ENOUGH_REPLICAS', 'too few replicas are in sync')
end
local rid = replication_id(info)
local epoch, unsettled = leader_epoch(state, epochs, rid, stored_rid, tonumber(stored_epoch), log_end, bumped, replicas)
if unsettled then return unsettled end
confirmed = confirmed or log_end .. ' ' .. written -- as in append.lua
allow_when_full(state)
redis.call('HSET', state, 'confirmed', epoch == watermark_epoch and later_watermark(confirmed, watermark) or confirmed)
return {tonumber(first or log_start), epoch, tonumber(log_end), tonumber(written), rid}
