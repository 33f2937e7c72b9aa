-- deregister_worker: removes a worker that stops. Its address keeps its node id.
--
-- It does not count as missing, even if other workers have just removed it for a timeout.
--
-- KEYS     workers beats versions changes missing absent
-- ARGV     node_id instance address
-- RETURNS  removed
-- USES     clock worker_history

redis.call('HDEL', missing, address)
local registered = redis.call('HGET', workers, node_id)
if not registered or cjson.decode(registered).instance ~= instance then return 0 end
redis.call('HDEL', workers, node_id)
redis.call('ZREM', beats, node_id)
redis.call('HSET', absent, address, string.format('%.0f', clock()))
publish_workers(versions, changes, {node_id})
return 1
