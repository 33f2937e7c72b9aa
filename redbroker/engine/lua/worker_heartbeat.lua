-- worker_heartbeat: stores the heartbeat of a worker, and removes workers whose heartbeat has timed out.
--
-- `missing` lists these, up to `nodes_max`: they were killed or cannot reach Redis, because a worker that stops
-- deregisters. One is not listed if another worker has started to replace it since its last heartbeat.
--
-- If no worker has sent a heartbeat for the whole timeout, Redis was unreachable or its clock jumped. Then every
-- worker gets another timeout. A heartbeat in the future means that the clock was set back, and counts as now.
--
-- `status` is "alive", "expired" (the worker must register again) or "replaced" (another process has its address). If
-- Redis was emptied, a worker with another address can have this node id: then it is "expired", too.
--
-- KEYS     workers beats versions changes missing absent
-- ARGV     node_id instance timeout_ms:int known_version address nodes_max:int
-- RETURNS  status version workers changed
-- USES     clock worker_history allow_when_full

local function format_address(worker)
  return string.format('%s:%.0f', worker.host, worker.port)
end

local started_workers

-- Returns the workers that have started after `seen_ms`. They are read once for all dead workers: later calls return
-- the list of the first call, which is for the worker with the oldest heartbeat.
local function list_started_after(seen_ms)
  if started_workers then return started_workers end
  started_workers = {}
  for _, stored in ipairs(redis.call('HVALS', workers)) do
    local is_decoded, other = pcall(cjson.decode, stored) -- an unknown form must not stop all heartbeats
    if is_decoded and type(other) == 'table' and (tonumber(other.started_ms) or 0) > seen_ms then
      started_workers[#started_workers + 1] = other
    end
  end
  return started_workers
end

-- Looks for a worker that has started to replace a dead one, whose last heartbeat was at `seen_ms`. If there is one,
-- removes its address from `absent`, so that it replaces no other worker, and returns a true value.
local function assign_replacement(seen_ms)
  -- A worker can have replaced an earlier missing one, only because this one had not timed out yet. Then it replaces
  -- this one instead, and the earlier one is missing again.
  local mismatch
  for _, other in ipairs(list_started_after(seen_ms)) do
    local absence = tonumber(other.started_ms) > seen_ms and redis.call('HGET', absent, format_address(other))
    if is_replacement(absence, seen_ms) then
      return redis.call('HDEL', absent, format_address(other))
    end
    local earlier_ms, earlier = string.match(absence or '', '^(%d+) (.+)$')
    if earlier and tonumber(earlier_ms) < seen_ms then
      mismatch = {address = format_address(other), earlier = earlier, earlier_ms = earlier_ms}
    end
  end
  if mismatch then
    redis.call('HDEL', absent, mismatch.address)
    if redis.call('HLEN', missing) < nodes_max then
      redis.call('HSET', missing, mismatch.earlier, mismatch.earlier_ms)
    end
  end
  return mismatch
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
  elseif format_address(worker) == address then
    status = 'replaced'
  end
end

local now = clock()
local now_string = string.format('%d', now)
local newest_beat_ms = tonumber(redis.call('ZREVRANGE', beats, '0', '0', 'WITHSCORES')[2] or now)
if now - newest_beat_ms > timeout_ms or newest_beat_ms > now then
  local lowest_score = newest_beat_ms > now and '(' .. now_string or '-inf'
  for _, id in ipairs(redis.call('ZRANGEBYSCORE', beats, lowest_score, '+inf')) do
    redis.call('ZADD', beats, now_string, id)
  end
end
if status == 'alive' then redis.call('ZADD', beats, now_string, node_id) end

local dead_ids = redis.call('ZRANGEBYSCORE', beats, '-inf', string.format('(%d', now - timeout_ms))
for _, id in ipairs(dead_ids) do
  local worker = redis.call('HGET', workers, id)
  local seen_ms = tonumber(redis.call('ZSCORE', beats, id))
  if worker and assign_replacement(seen_ms) then
    redis.call('HSET', absent, format_address(cjson.decode(worker)), '0')
  elseif worker and redis.call('HLEN', missing) < nodes_max then
    redis.call('HSET', missing, format_address(cjson.decode(worker)), string.format('%.0f', seen_ms))
    redis.call('PERSIST', missing) -- a stored hash can have an expiry
  end
  redis.call('HDEL', workers, id)
  redis.call('ZREM', beats, id)
end
if #dead_ids > 0 then publish_workers(versions, changes, dead_ids) end
local version, entries, changed_ids = list_workers(workers, versions, known_version)
return {status, version, entries, changed_ids}
