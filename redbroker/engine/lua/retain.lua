-- retain: moves the log start offset past the batches that retention.ms and retention.bytes (-1: no limit) expire,
-- and removes some of them (see lib/expired.lua).
--
-- One script decides and trims, so a pause or a failover of a worker cannot remove batches that are not expired.
-- Trimming needs no lease.
--
-- One call reads at most `scan_max` batches, and removes about `entries_max` entries or `bytes_max` bytes. `more` is
-- 1 if another call is needed.
--
-- With replicas, nothing after the high watermark is removed. `held` is 1 if something was kept for this reason.
--
-- If the partition has records in the bucket, nothing is removed, and `copied` is the first offset that is not there;
-- otherwise it is -1. The topic was tiered before, or the caller does not know yet that it is tiered now.
--
-- The log start offset does not pass `start_max`, so that the caller can first count unread records.
-- `expired_end` is where it would be without that limit. With 0, no batch is removed if the offset would move.
--
-- The script also deletes what an unfinished compaction has left, if its lease has expired.
--
-- KEYS     log state epochs times aborted janitor compacted compacted_times objects
-- ARGV     topic_id retention_ms:int retention_bytes:int scan_max:int entries_max:int bytes_max:int
-- ARGV     replicas:int watermark_epoch:int watermark:int start_max:int owed_from:int
-- RETURNS  log_start removed removed_bytes more held copied expired_end
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock expired trim_to high_watermark

local id, log_end, log_start, written, trimmed, largest_time, batches, stored_epoch, confirmed, stored_untimed,
  first, copied =
  unpack(redis.call('HMGET', state, 'id', 'next', 'start', 'written', 'trimmed', 'time', 'batches', 'epoch',
    'confirmed', 'untimed', 'first', 'tiered'))
if id ~= topic_id then return wrong_topic(id) end
if first or copied or redis.call('EXISTS', objects) == 1 then
  return {tonumber(first or log_start), 0, 0, 0, 0, tonumber(copied or 0), 0}
end
local partition = {next = log_end, start = log_start, written = written, trimmed = trimmed, batches = batches,
  time = largest_time, untimed = stored_untimed}
local new_start, may_have_more, untimed =
  find_expired(log, state, epochs, times, partition, retention_ms, retention_bytes, scan_max, owed_from)

if redis.call('EXISTS', compacted) == 1 and tonumber(redis.call('HGET', janitor, 'until') or 0) < clock() then
  redis.call('UNLINK', compacted, compacted_times, janitor)
end
local trim_limit = math.max(tonumber(log_start),
  high_watermark(log_end, stored_epoch, confirmed, replicas, watermark_epoch, watermark))
local held = new_start > trim_limit
if held then
  new_start = trim_limit
  may_have_more = false
end
local expired_end = new_start
if expired_end > math.max(start_max, tonumber(log_start)) then
  if start_max == 0 then return {tonumber(log_start), 0, 0, 0, 0, -1, expired_end} end
  new_start = math.max(start_max, tonumber(log_start))
elseif untimed then
  store_untimed(state, untimed)
end
local removed, trimmed_now = trim_to(log, state, epochs, times, aborted, new_start, partition,
  entries_max, bytes_max)
local more = removed > 0 or (may_have_more and new_start > tonumber(log_start))
return {new_start, removed, trimmed_now - tonumber(trimmed), more and 1 or 0, held and 1 or 0, -1, expired_end}
