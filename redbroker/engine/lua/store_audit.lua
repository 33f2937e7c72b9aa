-- store_audit: appends lines to one part of the audit log, and removes its oldest ones.
--
-- The ID of an entry is the number of bytes that the part has received before it, plus one. So XTRIM can limit the
-- bytes, and no counter is needed. `bytes` is the memory that Redis needs for a line.
--
-- `writers` has the number of the last batch of each writer. A batch that is sent again has no effect.
--
-- With `when_full`, the lines are also stored if Redis has reached maxmemory.
--
-- KEYS     part writers
-- ARGV     writer batch_number:int writers_max:int bytes_max:int when_full:int
-- REST     bytes line
-- RETURNS  done

if batch_number <= tonumber(redis.call('ZSCORE', writers, writer) or 0) then return 1 end
if when_full == 1 then redis.call('ZREM', writers, '') end -- see lib/allow_when_full.lua
local last_entry = redis.call('XREVRANGE', part, '+', '-', 'COUNT', 1)[1]
local next_id = 1
if last_entry then
  local _, bytes = unpack(last_entry[2])
  next_id = tonumber(string.match(last_entry[1], '%d+')) + tonumber(bytes)
end
for i = REST, #ARGV, 2 do
  redis.call('XADD', part, string.format('%d-0', next_id), 'bytes', ARGV[i], 'line', ARGV[i + 1])
  next_id = next_id + tonumber(ARGV[i])
end
redis.call('XTRIM', part, 'MINID', string.format('%d', math.max(next_id - bytes_max, 0)))
redis.call('ZADD', writers, string.format('%d', batch_number), writer)
redis.call('ZREMRANGEBYRANK', writers, 0, -writers_max - 1)
return 1
