-- open_new_partitions: creates the logs of partitions that have no key yet. Each has `step` keys, as in open_partition.
--
-- KEYS     log state epochs
-- ARGV     topic_id created_ms again:int step:int
-- RETURNS  created...
-- USES     leader_epoch empty_log

local rid, created = replication_id(replication_info()), {}
local epoch = again == 1 and epoch_of_clock() or 1
for i = 1, #KEYS, step do
  log, state, epochs = unpack(KEYS, i, i + 2)
  created[#created + 1] = redis.call('EXISTS', unpack(KEYS, i, i + step - 1)) == 0 and 1 or 0
  if created[#created] == 1 then empty_log(state, epochs, topic_id, created_ms, rid, epoch) end
end
return created
