-- count_records: counts the records between two offsets as consumers receive them: without transaction markers, and
-- without records of aborted transactions.
--
-- `header` has the first 61 bytes of the first batch with such records, or is empty if there is none. From its
-- timestamps, the caller computes how long the oldest unread record of a group has waited. If this batch is only in the
-- bucket, `header` is a time in ms instead: the largest timestamp of the object before.
--
-- One call reads a limited number of batches. The next call continues at `next_offset`, which is `limit` at the end. In
-- a partition without transactions, and in the bucket, each offset counts as a record, so one call is enough. The same
-- is true unless a mirror has copied the partition: it replaces the markers of Kafka's log. With `gaps`, it also reads
-- the part that is compacted.
--
-- KEYS     log epochs state objects transactions aborted producers
-- ARGV     offset:int limit:int gaps:int
-- RETURNS  records next_offset header
-- USES     producers

local BATCHES_MAX, BYTES_MAX = 500, 262144
local ABORTED_MAX = 200 -- more aborted transactions count as records
local TRANSACTIONAL, CONTROL = 16, 32

local start, written, batches, cleaned = unpack(redis.call('HMGET', state, 'start', 'written', 'batches', 'cleaned'))
if offset < tonumber(start or 0) then
  local text = string.format('%.0f', offset)
  local name = redis.call('ZREVRANGEBYSCORE', objects, '(' .. text, '-inf', 'LIMIT', 0, 1)[1]
    or redis.call('ZRANGEBYSCORE', objects, text, '+inf', 'LIMIT', 0, 1)[1]
  if name then return {limit - offset, limit, string.match(name, '^%d+%-%d+%-(%d+)')} end
end
local from = string.format('%.0f', offset)
from = (redis.call('ZREVRANGEBYSCORE', epochs, from, '-inf', 'LIMIT', 0, 1)[1] or '0') .. '-' .. from

local has_gaps = gaps == 1 and cleaned and offset <= tonumber(cleaned)
if not has_gaps and redis.call('EXISTS', transactions) == 0 and not was_mirrored(producers) then
  local entry = redis.call('XRANGE', log, from, '+', 'COUNT', 1)[1]
  return {limit - offset, limit, entry and string.sub(entry[2][2], 1, 61) or ''}
end

local ended = {} -- by producer: the first offset and the marker of each aborted transaction
local found = redis.call('ZRANGEBYSCORE', aborted, string.format('%.0f', offset), '+inf', 'WITHSCORES', 'LIMIT', 0,
  ABORTED_MAX)
for i = 1, #found, 2 do
  local first, producer = string.match(found[i], '^(%d+) (%x+)')
  ended[producer] = ended[producer] or {}
  table.insert(ended[producer], {tonumber(first), tonumber(found[i + 1])})
end

local function is_aborted(producer, at)
  for _, each in ipairs(ended[producer] or {}) do
    if each[1] <= at and at < each[2] then return true end
  end
  return false
end

local average = tonumber(written or 0) / math.max(1, tonumber(batches or 0))
local most = math.max(1, math.min(BATCHES_MAX, math.floor(BYTES_MAX / math.max(1, average))))
local entries = redis.call('XRANGE', log, from, '+', 'COUNT', most)
local next_offset, records, header = offset, 0, ''
for _, entry in ipairs(entries) do
  local batch = entry[2][2]
  local after = tonumber(string.match(entry[1], '%-(%d+)$')) + 1
  local attributes, delta, _, _, high, low = struct.unpack('>Hi4i8i8I4I4', batch, 22)
  local base = after - 1 - delta
  if base >= limit then
    next_offset = limit
    break
  end
  local hides = attributes % (2 * CONTROL) >= CONTROL
    or attributes % (2 * TRANSACTIONAL) >= TRANSACTIONAL and is_aborted(string.format('%08x%08x', high, low), base)
  if not hides then
    if header == '' then header = string.sub(batch, 1, 61) end
    -- A batch can have fewer records than offsets.
    records = records + math.min(struct.unpack('>i4', batch, 58), math.min(after, limit) - math.max(base, offset))
  end
  next_offset = math.min(after, limit)
end
if #entries < most then next_offset = limit end
return {records, next_offset, header}
