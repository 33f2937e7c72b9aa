-- acknowledge: applies a member's acknowledgements to records that it has acquired (KIP-932).
--
-- Each acknowledgement is for the records from `first` to `last`. They are in order, and do not overlap. `type` is one
-- of
--
--   accept    the records are finished
--   release   they can be acquired again after `delay_ms`, or are finished if this was their last attempt
--   return    as `release`, but the attempt does not count: the member has not handled them
--   reject    they are finished
--   renew     their lock begins again
--   soften    their lock is not firm any more
--
-- With `dead_letters`, records that are finished without success are copied to the dead-letter topic first. They are
-- locked for the caller, which does that. If it fails, `acquire` returns them to another one.
--
-- A member can acknowledge records after their lock has ended, until another member acquires them. Records that
-- retention has deleted are ignored.
--
-- `leader_epoch` is that of the member's records, or -1. It does not hold a record of a later epoch, which can have the
-- same offset after a failover.
--
-- The result has the positions, counted from 1, of acknowledgements for records that the owner does not hold. They
-- apply to the other records in their range. Then come the ranges to copy, as in acquire.lua.
--
-- `strict` selects the rules of Kafka. A member holds no record whose lock has ended. Records before the first
-- unfinished one are ignored. At the first other record that the owner does not hold, the script ends without a change.
--
-- A notification on `free` wakes members that wait, if records can be acquired again, or if there were `in_flight_max`
-- records in flight before, or if a delayed record has waited for one that is now finished (lib/delayed.lua).
--
-- KEYS     state epochs shares held due free delayed unique
-- ARGV     topic_id group owner lock_ms:int attempts_max:int in_flight_max:int dead_letters strict
-- ARGV     leader_epoch:int
-- REST     type first last delay_ms
-- RETURNS  position_or_range...
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed allow_when_full

local id, local_start, first_offset, current_epoch, followed =
  unpack(redis.call('HMGET', state, 'id', 'start', 'first', 'epoch', 'followed'))
if id ~= topic_id then return wrong_topic(id) end
local log_start = (first_offset or local_start) + 0
local next_offset, in_flight, share_flags = share_of(shares, group)
local now = clock()
local removed = {} -- the stored ranges that change, as strings
local added = {} -- the ranges that replace them
local dead_ranges = {} -- the ranges that the caller must copy to the dead-letter topic
local followed_offsets = {} -- finished records that may have a follower
local reply = {}
local wakes_members = (in_flight or 0) >= in_flight_max

-- The current range: the part of the stored range of the last acknowledgement that has not got its new state yet.
-- It is empty if `first` is greater than `last`.
local first = 0
local last = -1
local attempts, due_ms, is_firm

-- Returns the first offset that is not finished. A record whose last lock has ended is finished, but still stored.
local function find_first_unfinished()
  for rank = 0, RANGES_MAX do
    local stored_range = redis.call('ZRANGE', held, rank, rank)[1]
    if not stored_range then break end
    local range_first, _, range_attempts, range_due_ms = read_range(stored_range)
    if range_attempts < attempts_max or range_due_ms > now or rank == RANGES_MAX then
      return range_first
    end
  end
  return next_offset or 0
end

-- Returns the first offset of an epoch after `leader_epoch`, or infinity if there is none.
local function find_epoch_end()
  if leader_epoch < 0 or leader_epoch == current_epoch + 0 then return math.huge end
  local known = redis.call('ZRANGE', epochs, 0, -1, 'WITHSCORES')
  for i = 1, #known, 2 do
    if tonumber(known[i]) > leader_epoch then return tonumber(known[i + 1]) end
  end
  return math.huge
end

local epoch_end = find_epoch_end()
local lookups_left = 5 * RANGES_MAX -- after these, no record counts as held: no client may block the server

-- Makes the range that contains an offset the current one. Returns false if the owner does not hold this record.
-- What is left of the previous current range keeps its state.
local function select_range(offset)
  if first <= offset and offset <= last then return true end
  if strict == '0' then lookups_left = lookups_left - 1 end
  if lookups_left < 0 then return false end
  local stored_range = redis.call('ZREVRANGEBYSCORE', held, string.format('%d', offset), '-inf', 'LIMIT', '0', '1')[1]
  if not stored_range then return false end
  local range_first, range_last, range_attempts, range_due_ms, range_owner, is_range_firm = read_range(stored_range)
  if range_last < offset or range_owner ~= owner then return false end
  if strict == '1' and range_due_ms <= now then return false end
  if first <= last then add_range(added, first, last, attempts, due_ms, owner, is_firm) end
  first = range_first
  last = range_last
  attempts = range_attempts
  due_ms = range_due_ms
  is_firm = is_range_firm
  removed[#removed + 1] = stored_range
  return true
end

-- Returns the first offset of the next stored range after an offset, or infinity if there is none.
local function find_next_range(offset)
  local stored_range = redis.call('ZRANGEBYSCORE', held, string.format('(%.0f', offset), '+inf', 'LIMIT', '0', '1')[1]
  return stored_range and read_range(stored_range) or math.huge
end

local start = log_start -- acknowledgements before it are ignored
if strict == '1' then start = math.max(log_start, find_first_unfinished()) end

for i = REST, #ARGV, 4 do
  local position = (i - REST) / 4 + 1
  local ack_type = ARGV[i]
  local offset = math.max(ARGV[i + 1] + 0, start)
  local requested_last = ARGV[i + 2] + 0
  local ack_last = math.min(requested_last, epoch_end - 1)
  local delay_ms = ARGV[i + 3]
  while offset <= ack_last do
    -- Skip the records that the owner does not hold, and report the acknowledgement once.
    while offset <= ack_last and not select_range(offset) do
      if strict == '1' then return {position} end
      if reply[#reply] ~= position then reply[#reply + 1] = position end
      offset = lookups_left < 0 and math.huge or find_next_range(offset)
    end
    if offset > ack_last then break end

    -- Apply the acknowledgement to the part of the current range from `offset` to `part_last`.
    if first < offset then add_range(added, first, offset - 1, attempts, due_ms, owner, is_firm) end
    local part_last = math.min(ack_last, last)
    local is_exhausted = ack_type == 'release' and attempts >= attempts_max
    if ack_type == 'renew' then
      add_range(added, offset, part_last, attempts, now + lock_ms, owner, is_firm)
    elseif ack_type == 'soften' then
      add_range(added, offset, part_last, attempts, due_ms, owner)
    elseif ack_type == 'return' or (ack_type == 'release' and not is_exhausted) then
      local counted_attempts = ack_type == 'return' and attempts - 1 or attempts
      add_range(added, offset, part_last, counted_attempts, now + delay_ms, FREE) -- due after older ones
    elseif dead_letters == '1' and (is_exhausted or ack_type == 'reject') then
      local dead_owner = DEAD .. (is_exhausted and EXHAUSTED or REJECTED)
      add_range(added, offset, part_last, attempts, now + lock_ms, dead_owner)
      add_range(dead_ranges, offset, part_last, attempts, now + lock_ms, dead_owner)
    else -- the records are finished
      in_flight = in_flight - (part_last - offset + 1)
      if followed then
        for finished = offset, math.min(part_last, followed + 0, offset + 5 * RANGES_MAX - #followed_offsets) do
          followed_offsets[#followed_offsets + 1] = finished
        end
      end
    end
    wakes_members = wakes_members or ack_type == 'release' or ack_type == 'return'
    offset = part_last + 1
    first = part_last + 1
  end
  if ack_last < requested_last and reply[#reply] ~= position then reply[#reply + 1] = position end
end

-- Ignored acknowledgements write, too: the caller then waits for the copies, which may lack what finished the records.
if #removed > 0 or (strict == '1' and next_offset) then
  if first <= last then add_range(added, first, last, attempts, due_ms, owner, is_firm) end
  allow_when_full(shares) -- finished records leave Redis
  store_ranges(held, due, removed, added)
  store_share(shares, group, next_offset, in_flight, share_flags)
  if followed then
    for _, offset in ipairs(followed_offsets) do
      if release_follower(delayed, unique, held, offset, now) then wakes_members = true end
    end
  end
  if wakes_members and #removed > 0 then announce_free(free) end
end
for _, range in ipairs(dead_ranges) do
  reply[#reply + 1] = range
end
return reply
