-- read_leader_epochs: returns the epochs of many partitions; 0 where read_state.lua is needed, as after a failover.
--
-- The call has one key `state` and one `topic_id` for each partition.
--
-- KEYS     state
-- REST     topic_id
-- RETURNS  epoch...
-- USES     leader_epoch

local rid, result = replication_id(replication_info()), {}
for i, state in ipairs(KEYS) do
  local id, stored_rid, epoch, bumped = unpack(redis.pcall('HMGET', state, 'id', 'rid', 'epoch', 'bumped'))
  result[i] = id == ARGV[REST + i - 1] and stored_rid == rid and not bumped and tonumber(epoch) or 0
end
return result
