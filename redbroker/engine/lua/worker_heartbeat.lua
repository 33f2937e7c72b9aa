-- worker_heartbeat: stores the heartbeat of a worker, and removes workers whose heartbeat has timed out.
--
-- `missing` lists these, up to `nodes_max`: they were killed or cannot reach Redis, because a worker that stops
-- deregisters. One is not listed if another worker has started in its place since its last heartbeat.
--
-- If no worker has sent a heartbeat for the whole timeout, Redis was unreachable or its clock jumped. Then every
-- worker gets another timeout. A heartbeat in the future means that the clock was set back, and counts as now.
--
-- `status` is "alive", "expired" (the worker must register again) or "replaced" (another process has its address). If
-- Redis was emptied, a worker with another address can have this node id: then it is "expired", too.
--
-- KEYS     workers beats versions changes missing absent
-- ARGV     node_id instance timeout_ms:int known address nodes_max:int
-- RETURNS  status version workers changed
-- USES     clock publish_workers list_workers allow_when_full replaces

local function address_of(worker) return string.format('%s:%.0f', worker.host, worker.port) end

local started -- the workers that have started after the first dead one was last seen; read once for all dead ones
local function started_after(seen_ms)
  if started then return started end
  started = {}
  for _, stored in ipairs(redis.call('HVALS', workers)) do
    local is_known, other = pcall(cjson.decode, stored) -- an unknown form must not stop all heartbeats
    if is_known and type(other) == 'table' and (tonumber(other.started_ms) or 0) > seen_ms then
      started[#started + 1] = other
    end
  end
  return started
end

local function is_replaced(seen_ms)
  local mistaken -- has taken the place of an earlier one, because this one had not timed out yet
  for _, other in ipairs(started_after(seen_ms)) do
    local entry = tonumber(other.started_ms) > seen_ms and redis.call('HGET', absent, address_of(other))
    if replaces(entry, seen_ms) then return redis.call('HDEL', absent, address_of(other)) end
    local earlier_ms, earlier = string.match(entry or '', '^(%d+) (.+)$')
    if earlier and tonumber(earlier_ms) < seen_ms then
      mistaken = {address = address_of(other), earlier = earlier, earlier_ms = earlier_ms}
    end
  end
  if mistaken then
    redis.call('HDEL', absent, mistaken.address)
    if redis.call('HLEN', missing) < nodes_max then
      redis.call('HSET', missing, mistaken.earlier, mistaken.earlier_ms)
    end
  end
  return mistaken
end

allow_when_full(workers)
local registered = redis.call('HGET', workers, node_id)
local status = 'expired'
if registered and string.find(registered, '"instance":"' .. instance .. '"', 1, true) then -- faster than decoding
  status = 'alive'
elseif registered then
  local worker = cjson.decode(registered)
  if worker.instance == instance then
    status = 'alive'
  elseif address_of(worker) == address then
    status = 'replaced'
  end
end

local now = clock()
local now_text = string.format('%d', now)
local newest = tonumber(redis.call('ZREVRANGE', beats, '0', '0', 'WITHSCORES')[2] or now)
if now - newest > timeout_ms or newest > now then
  local first = newest > now and '(' .. now_text or '-inf'
  for _, id in ipairs(redis.call('ZRANGEBYSCORE', beats, first, '+inf')) do redis.call('ZADD', beats, now_text, id) end
end
if status == 'alive' then redis.call('ZADD', beats, now_text, node_id) end

local dead = redis.call('ZRANGEBYSCORE', beats, '-inf', string.format('(%d', now - timeout_ms))
for _, id in ipairs(dead) do
  local worker, seen_ms = redis.call('HGET', workers, id), tonumber(redis.call('ZSCORE', beats, id))
  if worker and is_replaced(seen_ms) then
    redis.call('HSET', absent, address_of(cjson.decode(worker)), '0')
  elseif worker and redis.call('HLEN', missing) < nodes_max then
    redis.call('HSET', missing, address_of(cjson.decode(worker)), string.format('%.0f', seen_ms))
    redis.call('PERSIST', missing) -- earlier versions let it expire
  end
  redis.call('HDEL', workers, id)
  redis.call('ZREM', beats, id)
end
if #dead > 0 then publish_workers(versions, changes, dead) end
local version, list, changed = list_workers(workers, versions, known)
return {status, version, list, changed}
