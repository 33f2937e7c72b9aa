-- end_held: deletes a hash if the time in its field `ends` has passed (see lib/expire.lua).
--
-- `left_ms` is the time that the hash has left. It is 0 if the hash is deleted, or has no such time that still applies.
--
-- The field `ends_with` names other keys that end with the hash, by their last parts, between spaces. If the call lacks
-- these further keys, nothing is deleted, and the reply is that field.
--
-- KEYS     hash
-- RETURNS  left_ms
-- USES     clock expire

local ends_ms, stamp = string.match(redis.call('HGET', hash, 'ends') or '', '^(%d+) (.*)$')
if stamp ~= read_stamp(hash) or redis.call('TTL', hash) >= 0 then return 0 end
local left_ms = math.max(0, tonumber(ends_ms) - clock())
if left_ms > 0 then return left_ms end
local ends_with = redis.call('HGET', hash, 'ends_with')
if ends_with and #KEYS == 1 then return ends_with end
redis.call('UNLINK', unpack(KEYS))
return 0
