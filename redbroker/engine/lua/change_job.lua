-- change_job: stores fields of a job, and returns whether it should be cancelled.
--
-- The job counts as running for `lock_ms` from now, so the job of a dead process does not run for ever. With 0, it does
-- not run any more; with -1, this does not change. The key expires after `ttl_ms`. But a job that has a result expires
-- with that result, and a cancelled one does not expire yet.
--
-- The reply is -1 if the job belongs to another queue than `queue`. `held` selects how the key expires, see
-- lib/expire.lua.
--
-- KEYS     result
-- ARGV     queue lock_ms:int ttl_ms:int held:int
-- REST     field content
-- RETURNS  cancelled
-- USES     clock allow_when_full expire

if queue ~= '' and (redis.call('HGET', result, 'queue') or queue) ~= queue then return -1 end -- of another queue
local has_value = redis.call('HEXISTS', result, 'value') == 1
local cancel = redis.call('HGET', result, 'cancel')
allow_when_full(result) -- finished jobs leave Redis
if queue ~= '' then redis.call('HSET', result, 'queue', queue) end
if #ARGV >= REST then redis.call('HSET', result, unpack(ARGV, REST)) end
if lock_ms >= 0 then
  local until_ms = lock_ms > 0 and clock() + lock_ms or 0
  redis.call('HSET', result, 'until', string.format('%.0f', until_ms))
end
if not (has_value or cancel) then expire(result, ttl_ms, held) end
return cancel and 1 or 0
