-- store_replica_count: stores the greatest number of replicas that were seen at the same time, and returns it.
--
-- KEYS     replicas
-- ARGV     seen_count:int
-- RETURNS  greatest_count
-- USES     allow_when_full

local greatest_count = tonumber(redis.call('HGET', replicas, 'recognized') or 0)
if seen_count <= greatest_count then return greatest_count end
allow_when_full(replicas)
redis.call('HSET', replicas, 'recognized', seen_count)
return seen_count
