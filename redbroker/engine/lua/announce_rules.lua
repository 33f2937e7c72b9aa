-- announce_rules: stores the rules that a process has as its own settings, and removes those that have expired.
--
-- The script does not parse `rules_json`. If `processes_max` other processes are stored, it stores nothing.
--
-- KEYS     own_rules
-- ARGV     process expiration_ms:int processes_max:int rules_json
-- RETURNS  stored
-- USES     clock

local now = clock()
local entries = redis.call('HGETALL', own_rules)
for i = 1, #entries, 2 do
  local stored_process = entries[i]
  local ends_ms = tonumber(entries[i + 1]:match('^%d+')) or 0
  if ends_ms < now or stored_process == process then
    redis.call('HDEL', own_rules, stored_process)
  end
end
if redis.call('HLEN', own_rules) >= processes_max then return 0 end
redis.call('HSET', own_rules, process, string.format('%.0f ', now + expiration_ms) .. rules_json)
redis.call('PEXPIRE', own_rules, expiration_ms)
return 1
