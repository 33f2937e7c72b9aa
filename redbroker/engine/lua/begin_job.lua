-- begin_job: notes that an attempt at a job begins, unless the job was cancelled.
--
-- A cancelled job gets `if_cancelled` as its result, for `keep_ms`. A job that had failed loses its error and its
-- stored position in the queue, because its dead letter was sent again. The job counts as running for `lock_ms`, see
-- change_job.lua.
--
-- A result begins with '=' after a success, and with '!' after a failure. The reply is -1 if the job belongs to another
-- queue than `queue`. `held` selects how the key expires, see lib/expire.lua.
--
-- KEYS     result
-- ARGV     queue attempt lock_ms:int ttl_ms:int keep_ms:int if_cancelled held:int
-- RETURNS  cancelled
-- USES     clock share_ranges allow_when_full expire

if queue ~= '' and (redis.call('HGET', result, 'queue') or queue) ~= queue then return -1 end -- of another queue
local value, cancel, sent = unpack(redis.call('HMGET', result, 'value', 'cancel', 'sent'))
allow_when_full(result) -- finished jobs leave Redis
if cancel then
  if not value then redis.call('HSET', result, 'value', if_cancelled) end
  expire(result, keep_ms, held)
  announce_free(result)
  return 1
end
if value and string.sub(value, 1, 1) ~= '!' then return 0 end -- it has succeeded, but was not acknowledged
if value and attempt == '1' then
  redis.call('HDEL', result, 'error')
  if sent then
    redis.call('HSET', result, 'sent', (string.gsub(sent, '"topic":"[^"]*"', '"topic":""', 1)))
  end
end
redis.call('HDEL', result, 'value', 'progress')
redis.call('HSET', result, 'queue', queue, 'attempt', attempt, 'until', string.format('%.0f', clock() + lock_ms))
expire(result, ttl_ms, held)
return 0
