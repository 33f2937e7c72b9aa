-- load_transaction: returns the transaction of a transactional id, or an empty string if the caller knows this version.
--
-- With `confirm`, it also writes something, without a change. The caller then waits until all copies have this write:
-- so they have this version, too, and this server is still the master.
--
-- KEYS     transaction
-- ARGV     known_version confirm:int
-- RETURNS  version now value
-- USES     clock allow_when_full

if confirm == 1 then
  allow_when_full(transaction)
  redis.call('HSET', transaction, '', '')
  redis.call('HDEL', transaction, '')
end
local version, value = unpack(redis.call('HMGET', transaction, 'version', 'value'))
version = version or '0'
return {version, clock(), version ~= known_version and value or ''}
