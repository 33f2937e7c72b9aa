-- write_for_wait: writes without changing anything, for a call that finds that its work is done already.
--
-- WAIT covers only the writes of its own connection. Without a write, it would confirm work that no replica has.
--
-- USES     allow_when_full
local function write_for_wait(hash)
  allow_when_full(hash)
  redis.call('HSET', hash, '', '')
  redis.call('HDEL', hash, '')
end
