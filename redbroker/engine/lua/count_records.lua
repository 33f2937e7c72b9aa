-- count_records: counts the records between two offsets as consumers receive them: without transaction markers, and
-- without records of aborted transactions.
--
-- `header` has the first 61 bytes of the first batch with such records, or is empty if there is none. From its
-- timestamps, the caller computes how long the oldest unread record of a group has waited. If this batch is only in the
-- bucket, `header` is a time in ms instead: the largest timestamp of the object before.
--
-- One call reads a limited number of batches. The next call continues at `next_offset`, which is `limit` at the end.
-- Batches are only read where an offset may have no record: after transactions, a compaction, an erasure or a mirror.
--
-- `is_exact` is 0 if `records` may be too high: such offsets may be in the bucket, which a script cannot read, or too
-- many transactions were aborted to know whether a long one is among them.
--
-- If the range begins or ends inside a batch that has lost records, only its records show which offsets are left. So it
-- is not counted, and the caller gets it in `cut_batches`, as {base offset, batch}.
--
-- KEYS     log epochs state objects transactions aborted producers
-- ARGV     offset:int limit:int has_erasures:int
-- RETURNS  records next_offset header cut_batches is_exact
-- USES     producers

local BATCHES_MAX = 500
local BYTES_MAX = 262144
local ABORTED_MAX = BATCHES_MAX -- so all aborting markers among the batches of a call are known
local TRANSACTIONAL = 16 -- a bit in the attributes of a batch
local CONTROL = 32 -- the bit of a marker
local HEADER_BYTES = 61

local local_start, written, batches, cleaned, erased =
  unpack(redis.call('HMGET', state, 'start', 'written', 'batches', 'cleaned', 'erased'))
local has_markers = redis.call('EXISTS', transactions) == 1 or was_mirrored(producers)
-- At `cleaned` itself, the deletion of finished jobs can have left a filler batch.
local has_gaps = offset <= tonumber(cleaned or -1) or offset < tonumber(erased or 0)
local offset_string = string.format('%.0f', offset)
if offset < tonumber(local_start or 0) then -- the first record can only be in the bucket
  local object_name = redis.call('ZREVRANGEBYSCORE', objects, '(' .. offset_string, '-inf', 'LIMIT', 0, 1)[1]
    or redis.call('ZRANGEBYSCORE', objects, offset_string, '+inf', 'LIMIT', 0, 1)[1]
  if object_name then
    local is_dense = not (has_markers or has_gaps or has_erasures == 1)
    local counted_end = is_dense and limit or math.min(limit, tonumber(local_start))
    return {counted_end - offset, counted_end, string.match(object_name, '^%d+%-%d+%-(%d+)'), {}, is_dense and 1 or 0}
  end
end
local epoch = redis.call('ZREVRANGEBYSCORE', epochs, offset_string, '-inf', 'LIMIT', 0, 1)[1] or '0'
local from_id = epoch .. '-' .. offset_string

if not (has_markers or has_gaps) then
  local entry = redis.call('XRANGE', log, from_id, '+', 'COUNT', 1)[1]
  return {limit - offset, limit, entry and string.sub(entry[2][2], 1, HEADER_BYTES) or '', {}, 1}
end

local known_end = math.huge -- each aborted transaction that begins before this offset is in `aborted_by_producer`
local aborted_by_producer = {} -- the first offset and the marker of each aborted transaction
local aborted_entries =
  redis.call('ZRANGEBYSCORE', aborted, string.format('%.0f', offset), '+inf', 'WITHSCORES', 'LIMIT', 0, ABORTED_MAX)
for i = 1, #aborted_entries, 2 do
  local first_offset, producer, stable = string.match(aborted_entries[i], '^(%d+) (%x+) (%d+)')
  if i + 1 == 2 * ABORTED_MAX then known_end = tonumber(stable) end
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
local undecided = {} -- the producers whose counted batches may be aborted, until their marker is read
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
  local producer = string.format('%08x%08x', producer_high, producer_low)
  local record_count = struct.unpack('>i4', batch, 58) -- a batch can have fewer records than offsets
  if is_marker then
    undecided[producer] = nil
  elseif record_count > 0 and not (is_transactional and is_aborted(producer, base_offset)) then
    if is_transactional and base_offset >= known_end then undecided[producer] = true end
    if header == '' then header = string.sub(batch, 1, HEADER_BYTES) end
    local offset_count = math.min(batch_end, limit) - math.max(base_offset, offset)
    if record_count <= last_offset_delta and offset_count <= last_offset_delta then
      table.insert(cut_batches, {base_offset, batch})
    else
      records = records + math.min(record_count, offset_count)
    end
  end
  next_offset = math.min(batch_end, limit)
end
if #entries < read_count then next_offset = limit end
return {records, next_offset, header, cut_batches, next(undecided) and 0 or 1}
