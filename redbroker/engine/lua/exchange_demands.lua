-- exchange_demands: stores how much of each quota a worker needs, and returns what the other workers need.
--
-- `own` is JSON: quota -> demand, or null if clients wait. It expires, so a worker that has stopped needs nothing.
--
-- If at most `few` workers have demands, `others` has the same JSON of each other one. Otherwise it is empty, and
-- `totals` has each quota of `own` and "WAITING COUNT SUM": at how many workers clients wait, and the number and sum of
-- the other demands. The totals are computed once in `totals_ms`. They include `before`, the last `own` of this worker.
--
-- KEYS     demands stored_totals
-- ARGV     node_id expiration_ms:int own few:int totals_ms:int
-- RETURNS  others totals before
-- USES     clock allow_when_full

allow_when_full(demands)
local now, others, totals, before = clock(), {}, {}, '{}'

local function each_worker(use)
  local stored = redis.call('HGETALL', demands)
  for i = 1, #stored, 2 do
    local at, value = stored[i + 1]:match('^(%d+) (.*)$')
    if now - tonumber(at) > expiration_ms then redis.call('HDEL', demands, stored[i]) else use(stored[i], value) end
  end
end

local function store_totals()
  local found = {}
  each_worker(function(_, value)
    for quota, demand in pairs(cjson.decode(value)) do
      local total = found[quota] or {waiting = 0, count = 0, sum = 0}
      found[quota] = total
      if type(demand) == 'number' then
        total.count, total.sum = total.count + 1, total.sum + demand
      else
        total.waiting = total.waiting + 1
      end
    end
  end)
  redis.call('HSET', stored_totals, '', '') -- so that the key exists
  for quota, total in pairs(found) do
    redis.call('HSET', stored_totals, quota, total.waiting .. ' ' .. total.count .. ' ' .. total.sum)
  end
  redis.call('PEXPIRE', stored_totals, totals_ms)
end

if redis.call('HLEN', demands) <= few then
  each_worker(function(id, value) others[#others + 1] = id ~= node_id and value or nil end)
else
  if redis.call('EXISTS', stored_totals) == 0 then store_totals() end
  for quota in pairs(cjson.decode(own)) do
    totals[#totals + 1] = quota
    totals[#totals + 1] = redis.call('HGET', stored_totals, quota) or '0 0 0'
  end
  before = string.match(redis.call('HGET', demands, node_id) or '', ' (.*)$') or before
end
redis.call('HSET', demands, node_id, string.format('%.0f ', now) .. own)
redis.call('PEXPIRE', demands, expiration_ms)
return {others, totals, before}
