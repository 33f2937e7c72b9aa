-- has_begun: returns whether a member has begun an unfinished record with a unique key, in an attempt that counts.
--
-- A record that was returned, as in an outage, keeps the mark of begin_unique.lua, but gets its attempt back. Its next
-- lock uses that attempt again, so the member also makes the mark idle.
--
-- KEYS     held unique
-- ARGV     id
-- RETURNS  has_begun
-- USES     share_ranges

local offset = string.match(redis.call('HGET', unique, id) or '', '^begun (%d+)$')
local stored_range = offset and redis.call('ZREVRANGEBYSCORE', held, offset, '-inf', 'LIMIT', '0', '1')[1]
if not stored_range then return 0 end
local _, last, attempts = read_range(stored_range)
return (last >= offset + 0 and attempts > 0) and 1 or 0
