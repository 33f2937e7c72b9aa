-- take_resending: takes the lease to resend the dead letters of a topic, unless another holder has it.
--
-- `wait_ms` is 0 if the lease is taken, and else the time until the other one ends. With `lease_ms` 0, the holder
-- releases its lease.
--
-- KEYS     resending
-- ARGV     holder lease_ms:int
-- RETURNS  wait_ms
-- USES     clock

local now = clock()
local until_ms, last_holder = string.match(redis.call('GET', resending) or '', '^(%d+) (.*)$')
if last_holder and last_holder ~= holder and tonumber(until_ms) > now then
  return tonumber(until_ms) - now
end
if lease_ms == 0 then
  redis.call('UNLINK', resending)
else
  redis.call('SET', resending, string.format('%.0f', now + lease_ms) .. ' ' .. holder)
end
return 0
