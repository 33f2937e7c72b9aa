-- announce_rules: stores the rules that a process has as its own settings, and removes those that have expired.
--
-- The script does not read `own`. If `processes_max` others are stored, it stores nothing.
--
-- KEYS     own_rules
-- ARGV     process expiration_ms:int processes_max:int own
-- RETURNS  stored
-- USES     clock

local now, stored = clock(), redis.call('HGETALL', own_rules)
for i = 1, #stored, 2 do
  local ends_ms = tonumber(stored[i + 1]:match('^%d+')) or 0
  if ends_ms < now or stored[i] == process then redis.call('HDEL', own_rules, stored[i]) end
end
if redis.call('HLEN', own_rules) >= processes_max then return 0 end
redis.call('HSET', own_rules, process, string.format('%.0f ', now + expiration_ms) .. own)
redis.call('PEXPIRE', own_rules, expiration_ms)
return 1
