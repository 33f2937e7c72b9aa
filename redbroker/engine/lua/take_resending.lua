-- take_resending: takes the lease to resend the dead letters of a topic, unless another holder has it.
--
-- `wait_ms` is 0 if the lease is taken, and else the time until the other one ends. With `lease_ms` 0, the holder
-- releases its lease.
--
-- KEYS     resending
-- ARGV     holder lease_ms:int
-- RETURNS  wait_ms
-- USES     clock lease

local now = clock()
local until_ms, last_holder = string.match(redis.call('GET', resending) or '', '^(%d+) (.*)$')
local wait_ms = lease_wait_ms(holder, now, last_holder, until_ms)
if wait_ms > 0 then return wait_ms end
if lease_ms == 0 then
  redis.call('UNLINK', resending)
else
  redis.call('SET', resending, string.format('%.0f', now + lease_ms) .. ' ' .. holder)
end
return 0
