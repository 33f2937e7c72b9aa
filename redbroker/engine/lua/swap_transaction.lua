-- swap_transaction: replaces the transaction of a transactional id if its version is still `known_version` (compare and
-- set).
--
-- `swapped` is 0 if another change came first. If the call is sent twice, the second one finds its own `token`, and
-- returns the same as the first. It stores the token again, because WAIT covers only writes of its own connection.
--
-- An id that is not used for `expiration_ms` is forgotten. That is 0, for never, while a transaction is open. `held`
-- selects how the key expires, see lib/expire.lua.
--
-- KEYS     transaction
-- ARGV     known_version token value expiration_ms:int held:int
-- RETURNS  swapped version now
-- USES     clock allow_when_full expire

local version, last_token = unpack(redis.call('HMGET', transaction, 'version', 'token'))
version = version or '0'
allow_when_full(transaction) -- consumers wait for the end of an open transaction
if version ~= known_version then
  if last_token ~= token then return {0, version, clock()} end
  redis.call('HSET', transaction, 'token', token)
  return {1, version, clock()}
end
local seconds, microseconds = unpack(redis.call('TIME'))
local now_us = tonumber(seconds) * 1000000 + tonumber(microseconds)
local new_version = string.format('%.0f', math.max(tonumber(version) + 1, now_us))
redis.call('HSET', transaction, 'version', new_version, 'token', token, 'value', value)
if expiration_ms > 0 then
  expire(transaction, expiration_ms, held)
else
  redis.call('PERSIST', transaction)
end
return {1, new_version, clock()}
