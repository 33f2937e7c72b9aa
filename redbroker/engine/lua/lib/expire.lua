-- expire: lets a hash expire after some time.
--
-- Redis can evict any key that has an expiry. So if `held` is 1, the hash gets none. Instead, its field `ends` is set
-- to "<time> <stamp>", and end_held.lua deletes the hash at that time (see health/expiry.py).
--
-- The stamp consists of the fields that change when a hash must stay: for an open transaction, a cancelled job, or a
-- new partition. If the stamp has changed, the time in `ends` does not apply.
--
-- USES     clock

-- Returns the stamp of a hash: the fields that change when it must stay, as one string.
local function read_stamp(hash)
  local version, cancel, id = unpack(redis.call('HMGET', hash, 'version', 'cancel', 'id'))
  return (version or '') .. (cancel or '') .. (id or '')
end

-- Lets a hash expire in `ttl_ms`: by Redis' own expiry, or by the field `ends` if `held` is 1.
local function expire(hash, ttl_ms, held)
  if held ~= 1 then return redis.call('PEXPIRE', hash, ttl_ms) end
  redis.call('HSET', hash, 'ends', string.format('%.0f ', clock() + ttl_ms) .. read_stamp(hash))
  redis.call('PERSIST', hash)
end

-- Lets a key of any type expire with a hash that has `ttl_ms` left. If `held` is 1, the hash must name it in its field
-- `ends_with`.
local function expire_with_hash(key, ttl_ms, held)
  if held ~= 1 then return redis.call('PEXPIRE', key, ttl_ms) end
  redis.call('PERSIST', key)
end
