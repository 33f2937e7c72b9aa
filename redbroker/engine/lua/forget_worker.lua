-- forget_worker: forgets a worker that is missing. If it still runs, it joins again.
--
-- If no other worker was left to remove it, it is still registered. Then this script removes it, if its last heartbeat
-- is older than `timeout_ms`.
--
-- KEYS     workers nodes beats versions changes missing absent
-- ARGV     address timeout_ms:int
-- RETURNS  forgotten
-- USES     clock worker_history

local forgotten = redis.call('HDEL', missing, address)
local node_id = redis.call('HGET', nodes, address)
local now = clock()
local seen_ms = node_id and redis.call('ZSCORE', beats, node_id)
if seen_ms and now - tonumber(seen_ms) > timeout_ms then
  redis.call('HDEL', workers, node_id)
  redis.call('ZREM', beats, node_id)
  publish_workers(versions, changes, {node_id})
  forgotten = 1
end
if node_id and forgotten == 1 then redis.call('HSET', absent, address, '0') end
return forgotten
