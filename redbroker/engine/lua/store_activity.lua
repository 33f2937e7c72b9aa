-- store_activity: stores what a process reports about the jobs of a queue, or about its group.
--
-- If `needs_group` is 1, it does nothing without the group.
--
-- `reports` has "<time> <report>" of each field, and `times` the fields by this time. An empty report deletes its
-- field. A field is also deleted after `keep_ms`, or if there are `fields_max` newer ones.
--
-- KEYS     head reports times
-- ARGV     keep_ms:int fields_max:int needs_group:int
-- REST     field report
-- RETURNS  stored
-- USES     clock

local DROPPED_MAX = 2000

if needs_group == 1 and redis.call('EXISTS', head) == 0 then return 0 end
local now = clock()

local function delete_fields(fields)
  if #fields == 0 then return end
  redis.call('HDEL', reports, unpack(fields))
  redis.call('ZREM', times, unpack(fields))
end

for i = REST, #ARGV, 2 do
  local field = ARGV[i]
  local report = ARGV[i + 1]
  if report == '' then
    delete_fields({field})
  else
    redis.call('ZADD', times, now, field)
    redis.call('HSET', reports, field, string.format('%.0f ', now) .. report)
  end
end
delete_fields(redis.call('ZRANGEBYSCORE', times, '-inf', now - keep_ms, 'LIMIT', 0, DROPPED_MAX))
local excess = math.min(DROPPED_MAX, redis.call('ZCARD', times) - fields_max)
if excess > 0 then delete_fields(redis.call('ZRANGE', times, 0, excess - 1)) end
if redis.call('HLEN', reports) ~= redis.call('ZCARD', times) then
  redis.call('UNLINK', reports, times) -- Redis has evicted one of them
end
redis.call('PEXPIRE', reports, keep_ms)
redis.call('PEXPIRE', times, keep_ms)
return 1
