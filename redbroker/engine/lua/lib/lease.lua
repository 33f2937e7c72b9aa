-- lease: lets one holder do something until a time, by the clock of Redis.
--
-- A lease is a hash with `holder` and `until`. It stays with its holder after that time, until another one takes it.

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
