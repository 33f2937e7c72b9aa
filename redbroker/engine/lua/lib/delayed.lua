-- delayed: records that are not in the log before their time.
--
-- The sorted set `delayed` has "<id, 16 characters><unique key>" of each record, scored by the time when it is due.
-- `delayed_batches` has the batches by id, so that nothing reads a large batch only to know when it is due.
--
-- Ids are random, so a number orders the records that have the same time and are appended by one call. It stands in
-- the place of the batch's leader epoch, which no checksum covers, and which readers get from the log. It may be -1.
--
-- When a record is in the log, its id stays in `delayed` for KEPT_MS, with the score APPENDED plus the current time. So
-- a call that is repeated with the same id does not store the record again.
--
-- Events (store_events.lua) have growing ids and no unique key. Their ids do not stay.
--
-- `unique` has, for each unique key, "<id> <offset>". The offset is -1 until the record is in the log. The key is free
-- again when the share group has finished the record. If a later record takes the key over before that, the first one
-- is still found by its id: see begin_unique.lua. lib/unique_keys.lua says how two functions can have the same key.
--
-- When a record takes a key over (delay.lua), the record that had it becomes the key's *predecessor*. Whichever record
-- has the key from then on is its *follower*. When that is due, append.lua postpones it, unless `held` shows that the
-- predecessor is finished. So it is appended however the predecessor ends. The scripts that usually finish a record
-- also release its follower, but only so that it need not wait for the next check.
--
-- `unique` has two entries for a predecessor. Their second word is its offset, so they are deleted with its other keys.
--
--   " before <key>"        "<id of the postponed follower, or -> <offset> <the name of its group's `held`>"
--   " key of <offset>"     "- <offset> <key>"
--
-- `followed` in the partition's state is the largest offset of a predecessor. Later records cost no lookup.
--
-- USES     share_ranges
local DUE_MAX, DUE_BYTES = 200, 524288 -- after so many records or bytes, one call appends no more
local APPENDED, KEPT_MS, EXPIRED_MAX = 1e15, 120000, 1000
local SOON_MS = 6000 -- members ask more often than that
-- The length of an id.
local ID = 16
local EVENT = '#' -- the id of an event begins with it
local NUMBER_AT = 13 -- the position of the leader epoch in a batch

-- Returns whether a call with this id has succeeded before.
local function is_done(delayed, id)
  return redis.call('ZSCORE', delayed, id)
end

-- Removes up to EXPIRED_MAX ids that are older than KEPT_MS. Returns how many.
local function delete_expired_ids(delayed, now)
  local expired = redis.call('ZRANGEBYSCORE', delayed, APPENDED, APPENDED + now - KEPT_MS, 'LIMIT', 0, EXPIRED_MAX)
  if #expired > 0 then redis.call('ZREM', delayed, unpack(expired)) end
  return #expired
end

-- Stores the ids of calls that have succeeded, for `is_done`, and removes expired ones.
local function keep_ids(delayed, ids, now)
  delete_expired_ids(delayed, now)
  local score = string.format('%.0f', APPENDED + now)
  local words = {}
  for i, id in ipairs(ids) do
    words[2 * i - 1] = score
    words[2 * i] = id
  end
  redis.call('ZADD', delayed, unpack(words))
end

-- Stores a record that is due at `due_ms`, unless it is stored already.
local function store_delayed(delayed, delayed_batches, id, unique_key, due_ms, batch)
  if redis.call('ZADD', delayed, 'NX', due_ms, id .. unique_key) == 1 then
    redis.call('HSET', delayed_batches, id, batch)
  end
end

-- Returns a batch with a number of four bytes at a position, by default in the place of its leader epoch.
local function with_number(batch, number, at)
  at = at or NUMBER_AT
  local high, low = math.floor(number / 65536), number % 65536
  local bytes = string.char(math.floor(high / 256), high % 256, math.floor(low / 256), low % 256)
  return string.sub(batch, 1, at - 1) .. bytes .. string.sub(batch, at + 4)
end

-- Returns a batch in which `new` replaces as many bytes after the first `before`, with the right checksum.
-- A CRC changes by the CRC of the difference, so the bytes before the change cost nothing.
local function replace_bytes(batch, before, new)
  local CRC_AT = 18
  local CRC32C_TERMS = {4, 5, 6, 7, 9, 10, 12, 13, 14, 18, 19, 21, 22, 23, 24, 26, 32}
  local bits = {} -- the difference, and then the checksum. The lowest bit of a number comes first
  local function flip(at, number)
    for i = 0, 31 do
      if math.floor(number / 2 ^ i) % 2 == 1 then bits[at + i] = not bits[at + i] end
    end
  end
  for i = 1, #new do
    flip(8 * i - 7, string.byte(batch, before + i))
    flip(8 * i - 7, string.byte(new, i))
  end
  local bit_count = 8 * (#batch - before)
  flip(bit_count + 1, struct.unpack('>I4', batch, CRC_AT))
  for i = 1, bit_count do
    for term = 1, bits[i] and #CRC32C_TERMS or 0 do
      local at = i + CRC32C_TERMS[term]
      bits[at] = not bits[at]
    end
  end
  local crc = 0
  for i = 32, 1, -1 do crc = 2 * crc + (bits[bit_count + i] and 1 or 0) end
  return with_number(string.sub(batch, 1, before) .. new .. string.sub(batch, before + #new + 1), crc, CRC_AT)
end

-- Returns where the value of the first record in a batch begins, and where its headers do; nil if it is compressed.
local function locate_value(batch)
  local CODEC_AT, RECORD_AT = 23, 62
  if #batch < RECORD_AT or string.byte(batch, CODEC_AT) % 8 ~= 0 then return nil end
  local position = RECORD_AT
  local value_at
  for field = 1, 6 do -- the length, the attributes, two deltas, the key and the value
    local zigzag = 0
    for shift = 0, 9 do
      local byte = string.byte(batch, position) or 0
      position = position + 1
      zigzag = zigzag + byte % 128 * 128 ^ shift
      if byte < 128 then break end
    end
    value_at = position
    if field >= 5 and zigzag % 2 == 0 then position = math.min(position + zigzag / 2, #batch) end
  end
  return value_at, position
end

-- Returns the batch of a job that is due at `due_ms` instead of at its timestamp, as a follower is. If its expiry is
-- movable (expiry.py of jobs), that moves by as much. The record itself changes, so every reader sees it.
local function with_moved_expiry(batch, due_ms)
  local TIMESTAMP_AT = 28
  local HEADER, DIGITS = '\20rb-expires\28' .. '0', 13 -- the name and the value each follow their length
  local SEND_MS = 50 -- a job that is less late has only been on its way
  local held_ms = due_ms - struct.unpack('>i8', batch, TIMESTAMP_AT)
  if held_ms < SEND_MS then return batch end
  local _, headers_at = locate_value(batch) -- the key and the value may contain the bytes of the header
  if not headers_at then return batch end
  local TAIL_BYTES_MAX = 2048 -- bounds the work of `replace_bytes`. Only a few short headers follow
  local _, before = string.find(batch, HEADER, math.max(headers_at, #batch - TAIL_BYTES_MAX), true)
  local old = before and string.match(string.sub(batch, before + 1, before + DIGITS), '^%d+$')
  local new = old and string.format('%.0f', old + held_ms)
  if not old or #old ~= DIGITS or #new ~= DIGITS then return batch end
  return replace_bytes(batch, before, new)
end

-- Stores that the record at an offset is the predecessor of a key.
local function store_predecessor(state, unique, held, unique_key, offset)
  local head = '- ' .. offset .. ' '
  redis.call('HSET', unique, ' before ' .. unique_key, head .. held, ' key of ' .. offset, head .. unique_key)
  local largest_offset = redis.call('HGET', state, 'followed') or -1
  if offset + 0 > largest_offset + 0 then redis.call('HSET', state, 'followed', offset) end
end

-- Returns the id of the postponed follower of a key, and the offset and the `held` of its predecessor; or nil.
local function load_predecessor(unique, unique_key)
  return string.match(redis.call('HGET', unique, ' before ' .. unique_key) or '', '^(%S+) (%d+) (.*)$')
end

-- Postpones a due record if its key has an unfinished predecessor, and returns whether it has done so.
-- `held` belongs to the caller's group, and may be nil. Another group cannot see the end of the predecessor.
local function postpone_follower(delayed, unique, held, log_start, id, unique_key, now)
  local RUNNING_CHECK_MS = 5000
  local WAITING_CHECK_MS = 60000 -- in an outage, very many records can wait for a long time
  local _, offset, stored_held = load_predecessor(unique, unique_key)
  if not offset or offset + 0 < log_start then return false end
  local check_ms = RUNNING_CHECK_MS
  if held == stored_held then
    local stored_range = redis.call('ZREVRANGEBYSCORE', held, offset, '-inf', 'LIMIT', '0', '1')[1]
    if not stored_range then return false end
    local _, last, _, _, owner = read_range(stored_range)
    if last < offset + 0 then return false end
    if owner == FREE then check_ms = WAITING_CHECK_MS end
  end
  redis.call('HSET', unique, ' before ' .. unique_key, id .. ' ' .. offset .. ' ' .. stored_held)
  redis.call('ZADD', delayed, string.format('%.0f', now + check_ms), id .. unique_key)
  return true
end

-- Lets no record wait for the one at an offset any more. Returns whether a follower has become due.
local function release_follower(delayed, unique, held, offset, now)
  local key_field = string.format(' key of %d', offset)
  local unique_key = string.match(redis.call('HGET', unique, key_field) or '', '^%S+ %d+ (.*)$')
  if not unique_key then return false end
  local follower_id, stored_offset, stored_held = load_predecessor(unique, unique_key)
  if tonumber(stored_offset or -1) ~= offset or stored_held ~= held then return false end
  redis.call('HDEL', unique, key_field, ' before ' .. unique_key)
  local owner_id = string.sub(redis.call('HGET', unique, unique_key) or '', 1, ID)
  local follower = owner_id .. unique_key
  local due_ms = redis.call('ZSCORE', delayed, follower)
  if not due_ms or (owner_id ~= follower_id and due_ms + 0 > now) then return false end -- it has a delay of its own
  redis.call('ZADD', delayed, string.format('%.0f', now), follower)
  return true
end

-- Returns whether a due record belongs before another one in the log.
local function is_earlier(record, other)
  if record.due_ms ~= other.due_ms then return record.due_ms < other.due_ms end
  if record.number ~= other.number then return record.number < other.number end
  return record.rank < other.rank
end

-- Returns the members of `delayed` that are due, and their batches, by due time and number.
-- It postpones those that must wait for another record with their unique key.
local function take_due_records(delayed, delayed_batches, unique, held, log_start, now)
  local due = redis.call('ZRANGEBYSCORE', delayed, '-inf', now, 'WITHSCORES', 'LIMIT', 0, DUE_MAX)
  local records = {}
  local bytes = 0
  for i = 1, #due, 2 do
    local member = due[i]
    local id = string.sub(member, 1, ID)
    local unique_key = string.sub(member, ID + 1)
    local is_postponed = unique_key ~= '' and postpone_follower(delayed, unique, held, log_start, id, unique_key, now)
    local batch = not is_postponed and redis.call('HGET', delayed_batches, id)
    if batch then
      local stored_batch = batch
      if unique_key ~= '' then batch = with_moved_expiry(batch, tonumber(due[i + 1])) end
      if batch ~= stored_batch then bytes = bytes + DUE_BYTES / 20 end -- a new checksum takes about a ms
      local number = struct.unpack('>i4', batch, NUMBER_AT)
      records[#records + 1] = {member = member, batch = batch, due_ms = tonumber(due[i + 1]), number = number, rank = i}
      bytes = bytes + #batch
      if bytes >= DUE_BYTES then break end
    elseif not is_postponed then
      redis.call('ZREM', delayed, member) -- Redis has evicted the batches
    end
  end
  table.sort(records, is_earlier)
  local members = {}
  local batches = {}
  for i, record in ipairs(records) do
    members[i] = record.member
    batches[i] = record.batch
  end
  return members, batches
end

-- Returns the time until the first record is due; -1 if that is later than SOON_MS.
local function next_delayed(delayed, now)
  local due_ms = redis.call('ZRANGE', delayed, '0', '0', 'WITHSCORES')[2]
  local wait_ms = due_ms and math.max(0, tonumber(due_ms) - now) or -1
  return wait_ms <= SOON_MS and wait_ms or -1
end

-- Returns when the first record is due; -1 if none waits.
local function first_due_ms(delayed)
  local due_ms = tonumber(redis.call('ZRANGE', delayed, 0, 0, 'WITHSCORES')[2] or APPENDED)
  return due_ms < APPENDED and due_ms or -1
end

-- Returns how many records are due later, how many are due now, and for how long the first one has been due.
local function count_delayed(delayed, now)
  local late = redis.call('ZCOUNT', delayed, '-inf', now)
  local late_ms = late > 0 and now - tonumber(redis.call('ZRANGE', delayed, 0, 0, 'WITHSCORES')[2]) or 0
  return redis.call('ZCOUNT', delayed, '-inf', APPENDED) - late, late, late_ms
end

-- Removes records from `delayed` after they were appended to the log, and stores the offsets of those with a unique
-- key. `members` come from `take_due_records`, and `offsets` has the offset of each. Returns whether any is an event.
local function remove_due(delayed, delayed_batches, unique, members, offsets, now)
  local ids = {}
  local job_ids = {}
  local fields = {} -- for `unique`: names and values
  for i, member in ipairs(members) do
    ids[i] = string.sub(member, 1, ID)
    if string.sub(member, 1, 1) ~= EVENT then job_ids[#job_ids + 1] = ids[i] end
    if #member > ID then
      fields[#fields + 1] = string.sub(member, ID + 1)
      fields[#fields + 1] = string.format('%s %d', ids[i], offsets[i])
    end
  end
  if #fields > 0 then redis.call('HSET', unique, unpack(fields)) end
  redis.call('ZREM', delayed, unpack(members))
  redis.call('HDEL', delayed_batches, unpack(ids))
  if #job_ids > 0 then keep_ids(delayed, job_ids, now) end
  return #job_ids < #ids
end

-- Wakes the members of all share groups, because a record is due earlier than they expect, and returns `reply`.
--
-- Only Redis knows the groups, and a call names at most the channel `free` of one. If there are others, their channels
-- are returned with the reply, and `Shares.write` passes them to wake_members.lua.
local function announce_delayed(shares, reply, free)
  local undeclared = {}
  for _, group in ipairs(redis.call('HKEYS', shares)) do
    local channel = shares .. ':' .. group .. ':free'
    if channel == free then
      announce_free(free)
    else
      undeclared[#undeclared + 1] = channel
    end
  end
  return #undeclared > 0 and {'unannounced', undeclared, reply} or reply
end
