-- change_deadlines: stores when hashes must be checked for their end, and claims up to `claim_max` that are due.
--
-- Each `name` becomes due in `in_ms`. A claim postpones it by `claim_ms`, so that no other process checks it meanwhile.
--
-- `claimed` is empty, or the `claim` of an earlier call. Then `in_ms` 0 removes the name, and nothing changes if the
-- name has got a new deadline since that claim.
--
-- KEYS     deadlines
-- ARGV     claim_max:int claim_ms:int
-- REST     name claimed in_ms
-- RETURNS  claim name...
-- USES     clock

local now = clock()
redis.call('ZREM', deadlines, '') -- as in lib/allow_when_full.lua
for i = REST, #ARGV, 3 do
  local name = ARGV[i]
  local claimed = tonumber(ARGV[i + 1])
  local in_ms = tonumber(ARGV[i + 2])
  if not claimed or claimed == tonumber(redis.call('ZSCORE', deadlines, name) or 0) then
    if claimed and in_ms == 0 then
      redis.call('ZREM', deadlines, name)
    else
      redis.call('ZADD', deadlines, string.format('%.0f', now + in_ms), name)
    end
  end
end
local claim = string.format('%.0f.5', now + claim_ms) -- other deadlines have no fraction
local due_names = claim_max > 0 and redis.call('ZRANGEBYSCORE', deadlines, '-inf', now, 'LIMIT', 0, claim_max) or {}
for _, name in ipairs(due_names) do
  redis.call('ZADD', deadlines, claim, name)
end
return {claim, unpack(due_names)}
