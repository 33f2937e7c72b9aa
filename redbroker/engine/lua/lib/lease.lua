-- lease: lets one holder do something until a time, by the clock of Redis.
--
-- A lease is a hash with `holder` and `until`. It stays with its holder after that time, until another one takes it.
--
-- USES     clock leader_epoch

-- Returns for how many ms `holder` must wait for a lease with these stored values, or 0 if it may take it.
local function lease_wait_ms(holder, now, last_holder, lease_end)
  if not last_holder or last_holder == holder then return 0 end
  return math.max(0, tonumber(lease_end) - now)
end

local function is_lease_free(lease, holder, now)
  return lease_wait_ms(holder, now, unpack(redis.call('HMGET', lease, 'holder', 'until'))) == 0
end

-- Takes or renews a lease. More fields and their values can follow.
local function store_lease(lease, holder, lease_end, ...)
  redis.call('HSET', lease, 'holder', holder, 'until', string.format('%.0f', lease_end), ...)
end

-- Renews the lease on a partition. Returns false if its holder has lost it.
--
-- Each compaction uses a new holder name, so the name is also the fencing token.
--
-- If the replication id has changed, earlier steps of the compaction may be missing on this master: the lease is
-- lost.
local function renew_lease(state, janitor, topic_id, holder, lease_ms, rid)
  if redis.call('HGET', state, 'id') ~= topic_id then return false end
  if redis.call('HGET', janitor, 'holder') ~= holder then return false end
  if replication_id(replication_info()) ~= rid then return false end
  store_lease(janitor, holder, clock() + lease_ms)
  return true
end
