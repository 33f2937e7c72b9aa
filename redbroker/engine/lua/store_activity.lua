-- store_activity: stores what a process reports about the jobs of a queue, about its group, or about itself.
--
-- If `needs_group` is 1, it does nothing without the group.
--
-- `reports` has "<time> <report>" of each field, and `times` the fields by this time. An empty report deletes its
-- field. A field is also deleted after `keep_ms`, or if there are `fields_max` newer ones. If nothing is stored any
-- more, the last fields stay for `expire_ms`.
--
-- With `has_owners`, each field begins with its owner and a space. If there are too many fields, the owner with the
-- most loses its oldest one, so that no user can push out the reports of others.
--
-- KEYS     head reports times
-- ARGV     keep_ms:int fields_max:int expire_ms:int needs_group:int has_owners:int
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

local function find_oldest_of_largest_owner()
  local counts, oldest, largest = {}, {}, nil
  for _, field in ipairs(redis.call('ZRANGE', times, 0, -1)) do
    local owner = string.match(field, '^%S*')
    counts[owner] = (counts[owner] or 0) + 1
    oldest[owner] = oldest[owner] or field
    if not largest or counts[owner] > counts[largest] then largest = owner end
  end
  return oldest[largest]
end

local added_count = 0 -- to either key
for i = REST, #ARGV, 2 do
  local field = ARGV[i]
  local report = ARGV[i + 1]
  if report == '' then
    delete_fields({field})
  else
    added_count = added_count + redis.call('ZADD', times, now, field)
    added_count = added_count + redis.call('HSET', reports, field, string.format('%.0f ', now) .. report)
  end
end
delete_fields(redis.call('ZRANGEBYSCORE', times, '-inf', now - keep_ms, 'LIMIT', 0, DROPPED_MAX))
if added_count > 0 then -- most calls only replace a report
  local excess = math.min(DROPPED_MAX, redis.call('ZCARD', times) - fields_max)
  if excess > 0 and has_owners == 1 then
    delete_fields({find_oldest_of_largest_owner()}) -- such a call adds one field
  elseif excess > 0 then
    delete_fields(redis.call('ZRANGE', times, 0, excess - 1))
  end
  if redis.call('HLEN', reports) ~= redis.call('ZCARD', times) then
    redis.call('UNLINK', reports, times) -- Redis has evicted one of them
  end
end
redis.call('PEXPIRE', reports, expire_ms)
redis.call('PEXPIRE', times, expire_ms)
return 1
