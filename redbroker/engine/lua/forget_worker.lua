-- forget_worker: forgets a worker that is missing. If it still runs, it joins again.
--
-- If no worker is left that could remove it, it is still registered.
--
-- KEYS     workers nodes beats versions changes missing absent
-- ARGV     address timeout_ms:int
-- RETURNS  forgotten
-- USES     clock publish_workers

local forgotten = redis.call('HDEL', missing, address)
local id, now = redis.call('HGET', nodes, address), clock()
local seen_ms = id and redis.call('ZSCORE', beats, id)
if seen_ms and now - tonumber(seen_ms) > timeout_ms then
  redis.call('HDEL', workers, id)
  redis.call('ZREM', beats, id)
  publish_workers(versions, changes, {id})
  forgotten = 1
end
if id and forgotten == 1 then redis.call('HSET', absent, address, '0') end
return forgotten
