-- dirty_bytes: returns how much of a partition is not compacted, and since when.
--
-- `ready` is the counter `written` at the newest index entry older than `lag_ms`: bytes before it may be compacted.
-- `first_ms` is the time of the first dirty batch. It is -1 if there is none before the last batch, or before the
-- first open transaction.
--
-- The first call that finds a dirty batch notes the time in `dirty_since`. It stands for the age of Kafka's active
-- segment. Timestamps cannot, because a replay has old ones. `waited_ms` is the time since then. It is -1 while the
-- first dirty batch is younger than `lag_ms`, or is held by an open transaction.
--
-- KEYS     log state epochs times
-- ARGV     topic_id lag_ms:int
-- RETURNS  now written trimmed cleaned_written ready first_ms tombstones horizons waited_ms
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock allow_when_full epoch_at write_times

local id, log_start, log_end, written, trimmed, cleaned, cleaned_written, tombstones, horizons, stable, dirty_since,
  end_tombstones =
  unpack(redis.call('HMGET', state, 'id', 'start', 'next', 'written', 'trimmed', 'cleaned', 'cleaned_written',
    'tombstones', 'horizons', 'stable', 'dirty_since', 'end_tombstones'))
if id ~= topic_id then return wrong_topic(id) end
local now = clock()
local ready = tonumber(written)
local young_offset, young_written = math.huge, math.huge
if lag_ms > 0 then
  local index_entry =
    redis.call('ZREVRANGEBYSCORE', times, string.format('(%.0f', now - lag_ms), '-inf', 'LIMIT', 0, 1)[1]
  ready = index_entry and tonumber(string.match(index_entry, ':(%d+)')) or 0
  young_offset, young_written = first_young(state, now - lag_ms)
  ready = math.min(ready, young_written)
end

-- From byte 21 of a batch: attributes, lastOffsetDelta, firstTimestamp, maxTimestamp. If bit 3 of the attributes is 1,
-- all records have maxTimestamp.
local first_ms, waited_ms = -1, -1
local first_dirty = math.max(tonumber(log_start), tonumber(cleaned or 0))
local epoch = epoch_at(log, state, epochs, first_dirty)
local entry = redis.call('XRANGE', log, string.format('%s-%.0f', epoch, first_dirty), '+', 'COUNT', 1)[1]
if entry then
  if not dirty_since then
    dirty_since = string.format('%.0f', now)
    allow_when_full(state)
    redis.call('HSET', state, 'dirty_since', dirty_since)
  end
  local last_offset = tonumber(string.match(entry[1], '%-(%d+)$'))
  local stable_end = tonumber(stable or log_end)
  local attributes, _, first_timestamp, max_timestamp = struct.unpack('>Hi4i8i8', entry[2][2], 22)
  local has_append_time = math.floor(attributes / 8) % 2 == 1
  if last_offset + 1 < stable_end then first_ms = math.max(0, has_append_time and max_timestamp or first_timestamp) end
  local is_young = lag_ms > 0 and (max_timestamp > now - lag_ms or last_offset >= young_offset)
  if last_offset < stable_end and not is_young then waited_ms = now - tonumber(dirty_since) end
elseif dirty_since then
  redis.call('HDEL', state, 'dirty_since') -- retention has deleted the dirty batches
end
return {now, tonumber(written), tonumber(trimmed), tonumber(cleaned_written or 0), ready, first_ms,
  tonumber(tombstones or 0) + tonumber(end_tombstones or 0), horizons or '', waited_ms}
