-- open_new_partitions: creates the empty logs of neighbouring partitions that have no key yet.
--
-- It returns the other partitions. They need open_partition.lua.
--
-- `stems` is the beginning of their keys, with %d in place of the partition. Each `suffix` ends one of the keys. These
-- are in many slots, and only the first one is declared. So this script is not for a Redis Cluster.
--
-- KEYS     state
-- ARGV     topic_id created_ms stems first:int last:int
-- REST     suffix
-- RETURNS  partition...
-- USES     leader_epoch empty_log

local rid, keys, others = replication_id(replication_info()), {}, {}
for partition = first, last do
  local stem = string.format(stems, partition)
  for i = REST, #ARGV do keys[i - REST + 1] = stem .. ARGV[i] end
  if redis.call('EXISTS', unpack(keys)) == 0 then
    state = stem .. 'state'
    empty_log(state, stem .. 'epochs', topic_id, created_ms, rid, '1')
  else
    others[#others + 1] = partition
  end
end
return others
