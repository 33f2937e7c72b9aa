-- tier_begin: takes the lease to copy the next records of a partition to the bucket, if there are enough.
--
-- Enough means `bytes_min` bytes, or any records if nothing was copied for `wait_ms`. `taken` is 0 if there are fewer,
-- or if another holder has the lease. Then only `held` follows: 1 if there are records that replicas do not have, and
-- -1 if the log is missing, because Redis has evicted or deleted it.
--
-- Only records that replicas have, and whose transactions have ended, are copied: they end at `ready`. `copied` is the
-- first offset that is not in the bucket, and `copied_written` the counter `written` there.
--
-- The first call for a partition begins its copy at the log start offset. If the topic was tiered before, its old
-- objects are discarded first. If an earlier copy did not end, its object may exist, and will be deleted.
--
-- KEYS     state janitor waste objects log
-- ARGV     topic_id holder lease_ms:int replicas:int watermark_epoch:int watermark:int bytes_min:int wait_ms:int
-- RETURNS  taken held replication_id copied copied_written ready
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock lease leader_epoch high_watermark allow_when_full discard_objects

local id, log_start, log_end, written, trimmed, epoch, confirmed, stable, copied, copied_written, copied_ms, copying =
  unpack(redis.call('HMGET', state, 'id', 'start', 'next', 'written', 'trimmed', 'epoch', 'confirmed', 'stable',
    'tiered', 'tiered_written', 'tiered_ms', 'copying'))
if id ~= topic_id then return wrong_topic(id) end
if log_start ~= log_end and redis.call('EXISTS', log) == 0 then return {0, -1} end
local now = clock()
if not copied then
  if discard_objects(objects, waste, math.huge) > 0 then return {0, 0} end
  copied, copied_written, copied_ms = log_start, trimmed, string.format('%.0f', now)
  allow_when_full(state)
  redis.call('HSET', state, 'first', log_start, 'tiered', copied, 'tiered_written', trimmed, 'tiered_ms', copied_ms)
end

-- If an erasure has changed the size of batches before their copy, some bytes would seem to wait for ever.
if copied == log_end and copied_written ~= written and redis.call('HEXISTS', state, 'erased') == 1 then
  allow_when_full(state)
  redis.call('HSET', state, 'tiered_written', written)
end

local confirmed_end = high_watermark(log_end, epoch, confirmed, replicas, watermark_epoch, watermark)
local ready, held = math.min(confirmed_end, tonumber(stable or log_end)), confirmed_end < tonumber(log_end) and 1 or 0
if ready <= tonumber(copied) then return {0, held} end
if tonumber(written) - tonumber(copied_written) < bytes_min and math.abs(now - tonumber(copied_ms)) < wait_ms then
  return {0, held}
end

if not is_lease_free(janitor, holder, now) then return {0, held} end
allow_when_full(state)
if copying then
  redis.call('HDEL', state, 'copying')
  discard_object(waste, copying)
end
store_lease(janitor, holder, now + lease_ms)
return {1, held, replication_id(replication_info()), tonumber(copied), tonumber(copied_written), ready}
