-- take_lease: takes the lease to compact a partition, unless another holder has it.
--
-- It deletes what an unfinished compaction has left. If `taken` is 0, only `taken` and `now` are returned.
--
-- `last_stable` is the offset up to which replicas have the log, and all transactions have ended. From `young` on,
-- batches were appended within `lag_ms`, even if their timestamps are older. `waited_ms` is the time since
-- `dirty_since`, or -1: see dirty_bytes.lua.
--
-- KEYS     state janitor compacted compacted_times
-- ARGV     topic_id holder lease_ms:int lag_ms:int replicas:int watermark_epoch:int watermark:int
-- RETURNS  taken now replication_id log_start last_stable written trimmed cleaned cleaned_written horizons time_at
-- RETURNS  young waited_ms
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock lease leader_epoch high_watermark write_times

local id, log_start, log_end, written, trimmed, cleaned, cleaned_written, horizons, time_at, epoch, confirmed,
  stable, dirty_since =
  unpack(redis.call('HMGET', state, 'id', 'start', 'next', 'written', 'trimmed', 'cleaned', 'cleaned_written',
    'horizons', 'time_at', 'epoch', 'confirmed', 'stable', 'dirty_since'))
if id ~= topic_id then return wrong_topic(id) end
local now = clock()
if not is_lease_free(janitor, holder, now) then return {0, now} end

redis.call('UNLINK', compacted, compacted_times) -- first a removal: see allow_when_full.lua
store_lease(janitor, holder, now + lease_ms)
local confirmed_end = high_watermark(log_end, epoch, confirmed, replicas, watermark_epoch, watermark)
local young_offset = lag_ms > 0 and first_young(state, now - lag_ms) or math.huge
return {1, now, replication_id(replication_info()), tonumber(log_start),
  math.min(confirmed_end, tonumber(stable or log_end)), tonumber(written), tonumber(trimmed), tonumber(cleaned or 0),
  tonumber(cleaned_written or 0), horizons or '', tonumber(time_at), math.min(young_offset, tonumber(log_end)),
  dirty_since and now - tonumber(dirty_since) or -1}
