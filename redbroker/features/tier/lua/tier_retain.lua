-- tier_retain: removes the records that have expired from a partition with records in the bucket.
--
--   offsets   first ────────── start ────────────── tiered ─────────── next
--             │ only in the    │ in the bucket and  │ only in Redis
--             │ bucket         │ in Redis           │
--
-- First it moves the log start offset (`first`) by retention.ms and retention.bytes: object by object, and when no
-- record is only in the bucket, as retain.lua does. Then it removes from Redis what local.retention.ms and
-- local.retention.bytes (-1: no limit) expire, and the bucket has. If memory is short, it also removes the next
-- `relief_bytes` that the bucket has.
--
-- One call removes about `entries_max` entries or `bytes_max` bytes from Redis. `more` is 1 if another call is needed.
-- `held` is 1 if something was kept because replicas do not have it, and `waiting` if it is not in the bucket yet.
-- `start_max`, `owed_from` and `expired_end` are as in retain.lua.
--
-- KEYS     log state epochs times aborted objects waste
-- ARGV     topic_id retention_ms:int retention_bytes:int local_ms:int local_bytes:int relief_bytes:int
-- ARGV     scan_max:int entries_max:int bytes_max:int replicas:int watermark_epoch:int watermark:int start_max:int
-- ARGV     owed_from:int
-- RETURNS  log_start removed removed_bytes more held waiting expired_end
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock expired trim_to high_watermark discard_objects

local id, log_end, local_start, written, trimmed, largest_time, batches, stored_epoch, confirmed, stored_untimed,
  first, copied =
  unpack(redis.call('HMGET', state, 'id', 'next', 'start', 'written', 'trimmed', 'time', 'batches', 'epoch',
    'confirmed', 'untimed', 'first', 'tiered'))
if id ~= topic_id then return wrong_topic(id) end
local partition = {next = log_end, start = local_start, written = written, trimmed = trimmed, batches = batches,
  time = largest_time, untimed = stored_untimed}
local old_local_start = tonumber(local_start)
first = tonumber(first or local_start)
copied = tonumber(copied or local_start)
local log_start = first
local more = false

-- 1. By object. Their names are described in features/tier/objects.py.
if log_start < old_local_start then
  local cutoff_ms = retention_ms >= 0 and clock() - retention_ms or -1
  local kept_offset = first_kept_by_time(state, cutoff_ms, owed_from)
  local names = redis.call('ZRANGEBYSCORE', objects, string.format('%.0f', log_start),
    string.format('(%.0f', old_local_start), 'LIMIT', 0, OBJECTS_MAX)
  for _, name in ipairs(names) do
    local last_offset, object_time, object_end = string.match(name, '^%d+%-(%d+)%-(%d+)c?%-%d+%-(%d+)')
    local is_too_old = tonumber(object_time) < cutoff_ms and tonumber(last_offset) < kept_offset
    local is_too_large = retention_bytes >= 0 and tonumber(written) - tonumber(object_end) >= retention_bytes
    if not (is_too_old or is_too_large) then break end
    log_start = tonumber(last_offset) + 1
  end
  more = #names == OBJECTS_MAX and log_start > first
end

-- 2. By batch.
local trim_limit =
  math.max(old_local_start, high_watermark(log_end, stored_epoch, confirmed, replicas, watermark_epoch, watermark))
local held = false
local may_have_more = false
local untimed = nil
if log_start >= old_local_start then
  log_start, may_have_more, untimed =
    find_expired(log, state, epochs, times, partition, retention_ms, retention_bytes, scan_max, owed_from)
  held = log_start > trim_limit
  log_start = math.min(log_start, trim_limit)
end
local expired_end = log_start
if expired_end > math.max(start_max, first) then
  if start_max == 0 then return {first, 0, 0, 0, 0, 0, expired_end} end
  log_start = math.max(start_max, first)
end

-- 3. From Redis only: what the bucket has, and the local retention expires.
if relief_bytes > 0 then
  local remaining_bytes = math.max(0, tonumber(written) - tonumber(trimmed) - relief_bytes)
  local_bytes = local_bytes < 0 and remaining_bytes or math.min(local_bytes, remaining_bytes)
end
local new_start, may_have_more_locally, local_untimed =
  find_expired(log, state, epochs, times, partition, local_ms, local_bytes, scan_max, -1) -- the bucket keeps owed ones
local waiting = new_start > math.max(copied, log_start)
new_start = math.max(log_start, old_local_start, math.min(new_start, copied))
if (untimed or local_untimed) and log_start == expired_end then store_untimed(state, untimed or local_untimed) end

partition.first = string.format('%.0f', log_start)
local removed, trimmed_now = trim_to(log, state, epochs, times, aborted, new_start, partition, entries_max, bytes_max)
if log_start > first then move_first(state, log_start) end
if discard_objects(objects, waste, log_start, state) == OBJECTS_MAX then more = true end
local must_scan_again = (may_have_more or may_have_more_locally) and not waiting and new_start > old_local_start
more = more or removed > 0 or must_scan_again
return {log_start, removed, trimmed_now - tonumber(trimmed), more and 1 or 0, held and 1 or 0, waiting and 1 or 0,
  expired_end}
