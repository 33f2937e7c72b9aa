-- store_watermark: stores a high watermark that no append and no confirm_end has stored.
--
-- Other workers can then use it, also after the last replica is gone.
--
-- A high watermark from an older leader epoch is valid up to the offset where the current epoch began: all copies
-- have these records, so a failover keeps them.
--
-- KEYS     state epochs
-- ARGV     topic_id replicas:int watermark_epoch:int watermark
-- RETURNS  stored
-- USES     allow_when_full leader_epoch high_watermark

local id, stored_rid, stored_epoch, log_end, since, bumped, confirmed =
  unpack(redis.call('HMGET', state, 'id', 'rid', 'epoch', 'next', 'since', 'bumped', 'confirmed'))
if id ~= topic_id or later_watermark(confirmed, watermark) == confirmed then return 0 end
stored_epoch = tonumber(stored_epoch)
local rid = replication_id(replication_info())
local epoch, unsettled = leader_epoch(state, epochs, rid, stored_rid, stored_epoch, log_end, bumped, replicas)
if unsettled then return unsettled end
if epoch ~= stored_epoch then since = log_end end
if watermark_epoch > epoch then return 0 end
if watermark_epoch < epoch and tonumber(string.match(watermark, '^%d+')) > tonumber(since) then return 0 end
allow_when_full(state)
redis.call('HSET', state, 'confirmed', watermark)
return 1
