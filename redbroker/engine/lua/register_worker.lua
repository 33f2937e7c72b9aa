-- register_worker: registers a worker under its advertised address, and returns its node id.
--
-- An address keeps its node id, so a worker that restarts has the same one. When `nodes_max` addresses are known,
-- those without a live worker are removed.
--
-- `listeners` is a JSON array of [name, host, port]. `settings` is a JSON object with hashes of settings, and
-- `features` one with the levels of Kafka's features.
--
-- A worker that does not just restart replaces the newest missing one. If none is missing, it stays in `absent`,
-- because the heartbeat of the worker that it replaces may not have timed out yet.
--
-- `replaced` is the instance that had this address before, or empty.
--
-- KEYS     workers nodes beats versions changes missing absent
-- ARGV     host port:int rack instance nodes_max:int listeners settings features
-- RETURNS  node_id replaced
-- USES     clock worker_history allow_when_full

allow_when_full(workers)

-- 1. Find the node id of this address, or give it the lowest free one.
local address = host .. ':' .. port
local node_id = redis.call('HGET', nodes, address)
if not node_id then
  if redis.call('HLEN', nodes) >= nodes_max then
    local addresses_and_ids = redis.call('HGETALL', nodes)
    for i = 1, #addresses_and_ids, 2 do
      if redis.call('HEXISTS', workers, addresses_and_ids[i + 1]) == 0 then
        redis.call('HDEL', nodes, addresses_and_ids[i])
        redis.call('HDEL', absent, addresses_and_ids[i])
      end
    end
  end
  local used_ids = {}
  local free_id = 0
  for _, used_id in ipairs(redis.call('HVALS', nodes)) do
    used_ids[tonumber(used_id)] = true
  end
  while used_ids[free_id] do
    free_id = free_id + 1
  end
  node_id = string.format('%.0f', free_id)
  redis.call('HSET', nodes, address, node_id)
  redis.call('HSET', absent, address, '0')
end

-- 2. Decide whether this worker returns to its address, or replaces a missing one.
local previous_worker = redis.call('HGET', workers, node_id)
if redis.call('HDEL', missing, address) == 1 or previous_worker then
  redis.call('HDEL', absent, address)
else
  local absent_ms = redis.call('HGET', absent, address)
  local missing_workers = redis.call('HGETALL', missing)
  local missing_address = nil
  local newest_ms = 0
  for i = 1, #missing_workers, 2 do
    local seen_ms = tonumber(missing_workers[i + 1])
    if seen_ms > newest_ms and is_replacement(absent_ms, seen_ms) then
      missing_address = missing_workers[i]
      newest_ms = seen_ms
    end
  end
  if missing_address then
    redis.call('HDEL', missing, missing_address)
    if redis.call('HEXISTS', nodes, missing_address) == 1 then
      redis.call('HSET', absent, missing_address, '0')
    end
    redis.call('HSET', absent, address, string.format('%.0f %s', newest_ms, missing_address))
  end
end

-- 3. Store and publish the worker.
local replaced_instance = ''
if previous_worker then
  local previous_instance = cjson.decode(previous_worker).instance
  if previous_instance ~= instance then replaced_instance = previous_instance end
end
local now = clock()
local worker = {id = tonumber(node_id), host = host, port = port, instance = instance, started_ms = now,
  features = cjson.decode(features)}
if rack ~= '' then worker.rack = rack end
if listeners ~= '[]' then worker.listeners = cjson.decode(listeners) end
if settings ~= '{}' then worker.settings = cjson.decode(settings) end
redis.call('HSET', workers, node_id, cjson.encode(worker))
redis.call('ZADD', beats, now, node_id)
publish_workers(versions, changes, {node_id})
return {node_id, replaced_instance}
