-- store_activity: stores what a process reports about the jobs of a queue. It does nothing without the group.
--
-- `texts` has "<time> <text>" of each field, and `times` the fields by this time. An empty text deletes its field. So
-- does an age of `keep_ms`, and being older than `most` others.
--
-- KEYS     head texts times
-- ARGV     keep_ms:int most:int
-- REST     field text
-- RETURNS  stored
-- USES     clock

local DROPPED_MAX = 2000

if redis.call('EXISTS', head) == 0 then return 0 end
local now = clock()
local function drop(fields)
  if #fields == 0 then return end
  redis.call('HDEL', texts, unpack(fields))
  redis.call('ZREM', times, unpack(fields))
end

for i = REST, #ARGV, 2 do
  if ARGV[i + 1] == '' then
    drop({ARGV[i]})
  else
    redis.call('ZADD', times, now, ARGV[i])
    redis.call('HSET', texts, ARGV[i], string.format('%.0f ', now) .. ARGV[i + 1])
  end
end
drop(redis.call('ZRANGEBYSCORE', times, '-inf', now - keep_ms, 'LIMIT', 0, DROPPED_MAX))
local excess = math.min(DROPPED_MAX, redis.call('ZCARD', times) - most)
if excess > 0 then drop(redis.call('ZRANGE', times, 0, excess - 1)) end
if redis.call('HLEN', texts) ~= redis.call('ZCARD', times) then redis.call('UNLINK', texts, times) end -- one is evicted
redis.call('PEXPIRE', texts, keep_ms)
redis.call('PEXPIRE', times, keep_ms)
return 1
