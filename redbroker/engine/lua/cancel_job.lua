-- cancel_job: cancels a job that has no result yet.
--
-- A job that does not run gets `if_cancelled` as its result at once. The process of a running job is notified, and
-- stores the result itself. Until the job is finished, the key does not expire.
--
-- `cancelled` is the same if the call is repeated. It then writes again, because WAIT covers only writes.
--
-- The reply is -1 if the job belongs to another queue than `queue`.
--
-- KEYS     result
-- ARGV     queue if_cancelled
-- RETURNS  cancelled
-- USES     clock share_ranges allow_when_full

local stored_queue, value, cancel, until_ms = unpack(redis.call('HMGET', result, 'queue', 'value', 'cancel', 'until'))
if queue ~= '' and (stored_queue or queue) ~= queue then return -1 end -- of another queue
if value then
  local ended_as_cancelled = cancel and string.sub(value, 1, 1) == '!' -- '!' begins the result of a failure
  if not ended_as_cancelled then return 0 end
elseif not stored_queue then
  return 0 -- the job is unknown
end
allow_when_full(result)
redis.call('HSET', result, 'cancel', 1)
if value then return 1 end
redis.call('PERSIST', result)
if tonumber(until_ms or 0) <= clock() then redis.call('HSET', result, 'value', if_cancelled) end
announce_free(result)
return 1
