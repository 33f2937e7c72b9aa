-- register_worker: registers a worker under its advertised address, and returns its node id.
--
-- An address keeps its node id, so a worker that restarts has the same one. When `nodes_max` addresses are known,
-- those without a live worker are removed.
--
-- `listeners` is a JSON array of [name, host, port]. `settings` is a JSON object with hashes of settings, and
-- `features` one with the levels of Kafka's features.
--
-- A worker that does not just restart replaces the newest missing one. Without one, it stays in `absent`, because the
-- heartbeat of the worker that it replaces may not have timed out yet.
--
-- `replaced` is the instance that had this address before, or empty.
--
-- KEYS     workers nodes beats versions changes missing absent
-- ARGV     host port:int rack instance nodes_max:int listeners settings features
-- RETURNS  node_id replaced
-- USES     clock publish_workers allow_when_full replaces

allow_when_full(workers)
local address = host .. ':' .. port
local id = redis.call('HGET', nodes, address)
if not id then
  if redis.call('HLEN', nodes) >= nodes_max then
    local known = redis.call('HGETALL', nodes)
    for i = 1, #known, 2 do
      if redis.call('HEXISTS', workers, known[i + 1]) == 0 then
        redis.call('HDEL', nodes, known[i])
        redis.call('HDEL', absent, known[i])
      end
    end
  end
  local used, free = {}, 0
  for _, other in ipairs(redis.call('HVALS', nodes)) do used[tonumber(other)] = true end
  while used[free] do free = free + 1 end
  id = string.format('%.0f', free)
  redis.call('HSET', nodes, address, id)
  redis.call('HSET', absent, address, '0')
end

local before = redis.call('HGET', workers, id)
if redis.call('HDEL', missing, address) == 1 or before then
  redis.call('HDEL', absent, address)
else
  local absent_ms, others = redis.call('HGET', absent, address), redis.call('HGETALL', missing)
  local place, newest_ms = nil, 0
  for i = 1, #others, 2 do
    local seen_ms = tonumber(others[i + 1])
    if seen_ms > newest_ms and replaces(absent_ms, seen_ms) then place, newest_ms = others[i], seen_ms end
  end
  if place then
    redis.call('HDEL', missing, place)
    if redis.call('HEXISTS', nodes, place) == 1 then redis.call('HSET', absent, place, '0') end
    redis.call('HSET', absent, address, string.format('%.0f %s', newest_ms, place))
  end
end

local replaced = ''
if before then
  local other = cjson.decode(before).instance
  if other ~= instance then replaced = other end
end
local now = clock()
local worker = {id = tonumber(id), host = host, port = port, instance = instance, started_ms = now,
  features = cjson.decode(features)}
if rack ~= '' then worker.rack = rack end
if listeners ~= '[]' then worker.listeners = cjson.decode(listeners) end
if settings ~= '{}' then worker.settings = cjson.decode(settings) end
redis.call('HSET', workers, id, cjson.encode(worker))
redis.call('ZADD', beats, now, id)
publish_workers(versions, changes, {id})
return {id, replaced}
