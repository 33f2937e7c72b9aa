-- epoch_end: returns the newest leader epoch that is not above `asked`, and the offset where it ends.
--
-- It serves OffsetForLeaderEpoch (KIP-101, KIP-320), from which clients detect truncation. `epoch` and `end_offset`
-- are -1 if `asked` is unknown.
--
-- As in Kafka, an epoch whose records were all trimmed ends where the first known epoch begins. If the result was
-- "unknown", a consumer that has read everything would detect a truncation and reset its offset.
--
-- KEYS     log state epochs
-- ARGV     topic_id asked:int replicas:int
-- RETURNS  epoch end_offset leader_epoch
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic leader_epoch epoch_at

local id, stored_rid, stored_epoch, log_end, bumped =
  unpack(redis.call('HMGET', state, 'id', 'rid', 'epoch', 'next', 'bumped'))
if id ~= topic_id then return wrong_topic(id) end
local rid = replication_id(replication_info())
stored_epoch = tonumber(stored_epoch)
local current, unsettled = leader_epoch(state, epochs, rid, stored_rid, stored_epoch, log_end, bumped, replicas)
if unsettled then return unsettled end
if asked == current then return {current, tonumber(log_end), current} end
if asked > current or asked < 0 then return {-1, -1, current} end

-- The table has one entry per failover. Epochs and their first offsets grow together. `below` becomes the newest epoch
-- that is not above `asked`, and `following` the first offset of the epoch after it.
local below, following = -1, -1
restore_epochs(log, state, epochs)
local known = redis.call('ZRANGE', epochs, 0, -1, 'WITHSCORES')
for i = 1, #known, 2 do
  local epoch, first_offset = tonumber(known[i]), tonumber(known[i + 1])
  if epoch <= asked then
    below = math.max(below, epoch)
  elseif following == -1 or first_offset < following then
    following = first_offset
  end
end
if below == -1 then below = asked end
return {below, following, current}
