-- exchange_demands: stores how much of each quota a worker needs, and returns what the other workers need.
--
-- `own_demands` is JSON: quota -> demand, or null if clients wait. It expires, so a worker that has stopped needs
-- nothing.
--
-- If at most `few_workers` workers have demands, `others` has the same JSON of each other one. Otherwise it is empty,
-- and `totals` has each quota of `own_demands` and "WAITING COUNT SUM": at how many workers clients wait, and the
-- number and sum of the other demands. The totals are computed once in `totals_ms`. They include `previous_demands`,
-- the last `own_demands` of this worker.
--
-- KEYS     demands stored_totals
-- ARGV     node_id expiration_ms:int own_demands few_workers:int totals_ms:int
-- RETURNS  others totals previous_demands
-- USES     clock allow_when_full

allow_when_full(demands)
local now = clock()
local others = {}
local totals = {}
local previous_demands = '{}'

-- Calls `visit` with the node id and the demands of each worker, and removes the demands that have expired.
local function for_each_worker(visit)
  local entries = redis.call('HGETALL', demands)
  for i = 1, #entries, 2 do
    local stored_ms, demands_json = entries[i + 1]:match('^(%d+) (.*)$')
    if now - tonumber(stored_ms) > expiration_ms then
      redis.call('HDEL', demands, entries[i])
    else
      visit(entries[i], demands_json)
    end
  end
end

-- Adds up the demands of all workers, and stores the totals for `totals_ms`.
local function store_totals()
  local totals_by_quota = {}
  for_each_worker(function(_, demands_json)
    for quota, demand in pairs(cjson.decode(demands_json)) do
      local total = totals_by_quota[quota] or {waiting = 0, count = 0, sum = 0}
      totals_by_quota[quota] = total
      if type(demand) == 'number' then
        total.count = total.count + 1
        total.sum = total.sum + demand
      else
        total.waiting = total.waiting + 1
      end
    end
  end)
  redis.call('HSET', stored_totals, '', '') -- so that the key exists
  for quota, total in pairs(totals_by_quota) do
    redis.call('HSET', stored_totals, quota, total.waiting .. ' ' .. total.count .. ' ' .. total.sum)
  end
  redis.call('PEXPIRE', stored_totals, totals_ms)
end

if redis.call('HLEN', demands) <= few_workers then
  for_each_worker(function(id, demands_json)
    if id ~= node_id then others[#others + 1] = demands_json end
  end)
else
  if redis.call('EXISTS', stored_totals) == 0 then store_totals() end
  for quota in pairs(cjson.decode(own_demands)) do
    totals[#totals + 1] = quota
    totals[#totals + 1] = redis.call('HGET', stored_totals, quota) or '0 0 0'
  end
  previous_demands = string.match(redis.call('HGET', demands, node_id) or '', ' (.*)$') or previous_demands
end
redis.call('HSET', demands, node_id, string.format('%.0f ', now) .. own_demands)
redis.call('PEXPIRE', demands, expiration_ms)
return {others, totals, previous_demands}
