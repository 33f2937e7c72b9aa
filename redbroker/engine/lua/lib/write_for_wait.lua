-- write_for_wait: writes without changing anything, for a call that finds its work done.
--
-- WAIT covers only the writes of its own connection. Without one, it would confirm work that no replica has.
--
-- USES     allow_when_full
local function write_for_wait(hash)
  allow_when_full(hash)
  redis.call('HSET', hash, '', '')
  redis.call('HDEL', hash, '')
end
