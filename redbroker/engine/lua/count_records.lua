-- count_records: counts the records between two offsets as consumers receive them: without transaction markers, and
-- without records of aborted transactions.
--
-- `header` has the first 61 bytes of the first batch with such records, or is empty if there is none. From its
-- timestamps, the caller computes how long the oldest unread record of a group has waited. If this batch is only in the
-- bucket, `header` is a time in ms instead: the largest timestamp of the object before.
--
-- One call reads a limited number of batches. The next call continues at `next_offset`, which is `limit` at the end. In
-- a partition without transactions, and in the bucket, each offset counts as a record, so one call is enough. But if a
-- mirror has copied the partition, the batches are read, because a mirror replaces the markers of Kafka's log. With
-- `gaps`, they are also read in the compacted part of the log. They are always read where records may be erased.
--
-- If the range begins or ends inside a batch with erased records, only its records show which offsets are left. So it
-- is not counted, and the caller gets it in `cut_batches`, as {base offset, batch}.
--
-- KEYS     log epochs state objects transactions aborted producers
-- ARGV     offset:int limit:int gaps:int
-- RETURNS  records next_offset header cut_batches
-- USES     producers

local BATCHES_MAX = 500
local BYTES_MAX = 262144
local ABORTED_MAX = 200 -- more aborted transactions count as records
local TRANSACTIONAL = 16 -- a bit in the attributes of a batch
local CONTROL = 32 -- the bit of a marker
local HEADER_BYTES = 61

local local_start, written, batches, cleaned, erased =
  unpack(redis.call('HMGET', state, 'start', 'written', 'batches', 'cleaned', 'erased'))
if offset < tonumber(local_start or 0) then -- the first record can only be in the bucket
  local offset_string = string.format('%.0f', offset)
  local object_name = redis.call('ZREVRANGEBYSCORE', objects, '(' .. offset_string, '-inf', 'LIMIT', 0, 1)[1]
    or redis.call('ZRANGEBYSCORE', objects, offset_string, '+inf', 'LIMIT', 0, 1)[1]
  if object_name then
    return {limit - offset, limit, string.match(object_name, '^%d+%-%d+%-(%d+)'), {}}
  end
end
local offset_string = string.format('%.0f', offset)
local epoch = redis.call('ZREVRANGEBYSCORE', epochs, offset_string, '-inf', 'LIMIT', 0, 1)[1] or '0'
local from_id = epoch .. '-' .. offset_string

local has_gaps = (gaps == 1 and cleaned and offset <= tonumber(cleaned)) or offset < tonumber(erased or 0)
if not has_gaps and redis.call('EXISTS', transactions) == 0 and not was_mirrored(producers) then
  local entry = redis.call('XRANGE', log, from_id, '+', 'COUNT', 1)[1]
  return {limit - offset, limit, entry and string.sub(entry[2][2], 1, HEADER_BYTES) or '', {}}
end

local aborted_by_producer = {} -- the first offset and the marker of each aborted transaction
local aborted_entries =
  redis.call('ZRANGEBYSCORE', aborted, string.format('%.0f', offset), '+inf', 'WITHSCORES', 'LIMIT', 0, ABORTED_MAX)
for i = 1, #aborted_entries, 2 do
  local first_offset, producer = string.match(aborted_entries[i], '^(%d+) (%x+)')
  local marker_offset = aborted_entries[i + 1]
  aborted_by_producer[producer] = aborted_by_producer[producer] or {}
  table.insert(aborted_by_producer[producer], {tonumber(first_offset), tonumber(marker_offset)})
end

-- Returns whether the batch of a producer at an offset belongs to an aborted transaction.
local function is_aborted(producer, batch_offset)
  for _, transaction in ipairs(aborted_by_producer[producer] or {}) do
    local first_offset = transaction[1]
    local marker_offset = transaction[2]
    if first_offset <= batch_offset and batch_offset < marker_offset then return true end
  end
  return false
end

local average_batch_bytes = tonumber(written or 0) / math.max(1, tonumber(batches or 0))
local batches_in_bytes_max = math.floor(BYTES_MAX / math.max(1, average_batch_bytes))
local read_count = math.max(1, math.min(BATCHES_MAX, batches_in_bytes_max))
local entries = redis.call('XRANGE', log, from_id, '+', 'COUNT', read_count)
local next_offset = offset
local records = 0
local header = ''
local cut_batches = {}
for _, entry in ipairs(entries) do
  local batch = entry[2][2]
  local batch_end = tonumber(string.match(entry[1], '%-(%d+)$')) + 1
  local attributes, last_offset_delta, _, _, producer_high, producer_low = struct.unpack('>Hi4i8i8I4I4', batch, 22)
  local base_offset = batch_end - 1 - last_offset_delta
  if base_offset >= limit then
    next_offset = limit
    break
  end
  local is_marker = attributes % (2 * CONTROL) >= CONTROL
  local is_transactional = attributes % (2 * TRANSACTIONAL) >= TRANSACTIONAL
  local is_hidden = is_marker
    or (is_transactional and is_aborted(string.format('%08x%08x', producer_high, producer_low), base_offset))
  if not is_hidden then
    if header == '' then header = string.sub(batch, 1, HEADER_BYTES) end
    local record_count = struct.unpack('>i4', batch, 58) -- a batch can have fewer records than offsets
    local offset_count = math.min(batch_end, limit) - math.max(base_offset, offset)
    local has_erased = record_count <= last_offset_delta and base_offset < tonumber(erased or 0)
    if has_erased and offset_count <= last_offset_delta then
      table.insert(cut_batches, {base_offset, batch})
    else
      records = records + math.min(record_count, offset_count)
    end
  end
  next_offset = math.min(batch_end, limit)
end
if #entries < read_count then next_offset = limit end
return {records, next_offset, header, cut_batches}
