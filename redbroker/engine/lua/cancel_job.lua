-- cancel_job: cancels a job that has no result yet.
--
-- A job that does not run gets `if_cancelled` as its result at once. The process of a running job is notified, and
-- stores the result itself. Until the job is finished, the key does not expire.
--
-- `cancelled` is the same if the call is repeated. It then writes again, because WAIT covers only writes.
--
-- KEYS     result
-- ARGV     queue if_cancelled
-- RETURNS  cancelled
-- USES     clock share_ranges allow_when_full

local owner, value, cancel, until_ms = unpack(redis.call('HMGET', result, 'queue', 'value', 'cancel', 'until'))
if queue ~= '' and (owner or queue) ~= queue then return -1 end -- of another queue
if value and not (cancel and string.sub(value, 1, 1) == '!') or not (value or owner) then return 0 end
allow_when_full(result)
redis.call('HSET', result, 'cancel', 1)
if value then return 1 end
redis.call('PERSIST', result)
if tonumber(until_ms or 0) <= clock() then redis.call('HSET', result, 'value', if_cancelled) end
announce_free(result)
return 1
