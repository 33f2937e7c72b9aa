-- end_held: deletes a hash if the time in its field `ends` has passed (see lib/expire.lua).
--
-- `left_ms` is the time that the hash has left. It is 0 if the hash is deleted, or has no such time that still applies.
--
-- KEYS     hash
-- RETURNS  left_ms
-- USES     clock expire

local ends_ms, stamp = string.match(redis.call('HGET', hash, 'ends') or '', '^(%d+) (.*)$')
if stamp ~= read_stamp(hash) or redis.call('TTL', hash) >= 0 then return 0 end
local left_ms = math.max(0, tonumber(ends_ms) - clock())
if left_ms == 0 then redis.call('UNLINK', hash) end
return left_ms
