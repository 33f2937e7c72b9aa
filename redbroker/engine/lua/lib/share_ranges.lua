-- share_ranges: what a share group has done with the records of a partition (KIP-932).
--
--   offsets   start ─────────────────────── next ─────── log end
--             │ in flight, or finished      │ never acquired
--
-- `shares` has "<next> <in flight>" for each group, followed by `more`: flags, to which a later version can add.
-- Records are in flight from their first acquisition until they are finished. They are in ranges, "<first> <last>
-- <attempts> <due> <owner>". The owner is one of
--
--   =<member id>    the records are locked for a member, until `due`
--   -               they were released, and can be acquired again from `due` on
--   !<reason>       they must be copied to the dead-letter topic; until `due`, a process does that
--
-- A lock is *firm* if `due` has a leading zero. expire_locks.lua does not end it.
--
-- `held` has the ranges by first offset, and `due` has them by this time. So no timer has to watch the locks:
-- acquire.lua finds the records whose lock has ended.
--
-- `cancelled` has offsets that no member acquires. It only counts if `more` has CANCELLED: it can be left over from a
-- deleted topic.
--
-- USES     announce
local FREE, DEAD, CANCELLED = '-', '!', ' cancelled'
local EXHAUSTED, REJECTED = 1, 2 -- the reasons
local RANGES_MAX = 1000 -- how many ranges one command has

-- Returns a group's first offset that was never acquired, its number of records in flight, and its flags. All are nil
-- if the group has not read the partition.
local function share_of(shares, group)
  local next_offset, in_flight, more = string.match(redis.call('HGET', shares, group) or '', '^(%d+) (%d+)(.*)$')
  if not next_offset then return nil end
  return next_offset + 0, in_flight + 0, more
end

-- Stores the three values that `share_of` returns.
local function store_share(shares, group, next_offset, in_flight, more)
  redis.call('HSET', shares, group, string.format('%.0f %d', next_offset, in_flight) .. (more or ''))
end

-- Returns whether the flags of a group say that its key `cancelled` is valid.
local function has_cancelled(more)
  return string.find(more or '', CANCELLED, 1, true)
end

-- Parses a stored range. Returns its first offset, last offset, attempts, due time, owner, and true if it is firm.
local function read_range(text)
  local first, last, attempts, due, owner = string.match(text, '^(%d+) (%d+) (%d+) (%d+) (.*)$')
  local is_firm = string.find(due, '^0%d') and true
  return first + 0, last + 0, attempts + 0, due + 0, owner, is_firm
end

-- Returns the first offset in flight, or nil. Ranges that were deleted stay until their lock has ended.
local function first_in_flight(held, log_start)
  local around = redis.call('ZREVRANGEBYSCORE', held, log_start, '-inf', 'LIMIT', '0', '1')[1]
  if around and select(2, read_range(around)) >= log_start then return log_start end
  local after = redis.call('ZRANGEBYSCORE', held, log_start, '+inf', 'LIMIT', '0', '1')[1]
  return after and (read_range(after))
end

-- Returns whether a group has finished the record at an offset, or can never do it, because the record is deleted.
local function is_finished(shares, group, held, log_start, offset)
  if offset < log_start then return true end
  local next_offset = share_of(shares, group)
  if not next_offset or offset >= next_offset then return false end
  local text = redis.call('ZREVRANGEBYSCORE', held, offset, '-inf', 'LIMIT', '0', '1')[1]
  return not text or select(2, read_range(text)) < offset
end

-- Appends a range to the list `ranges`. If it continues the last one with the same values, extends that one instead.
-- `is_firm` is true or nil.
local function add_range(ranges, first, last, attempts, due, owner, is_firm)
  local before = ranges[#ranges] or {}
  local _, end_before, attempts_before, due_before, owner_before, was_firm = unpack(before)
  local has_same_lock = due_before == due and owner_before == owner and was_firm == is_firm
  if end_before == first - 1 and attempts_before == attempts and has_same_lock then
    before[2] = last
  else
    ranges[#ranges + 1] = {first, last, attempts, due, owner, is_firm}
  end
end

-- Replaces ranges in both sorted sets. `removed` has ranges as stored strings, and `added` comes from `add_range`.
local function store_ranges(held, due, removed, added)
  for i = 1, #removed, RANGES_MAX do
    local last = math.min(#removed, i + RANGES_MAX - 1)
    redis.call('ZREM', held, unpack(removed, i, last))
    redis.call('ZREM', due, unpack(removed, i, last))
  end
  for i = 1, #added, RANGES_MAX do
    local by_offset, by_time = {}, {}
    for at = i, math.min(#added, i + RANGES_MAX - 1) do
      local first, last, attempts, time, owner, is_firm = unpack(added[at])
      -- All first offsets have the same length, so that ranges that are due at the same time are in order.
      local first_text = string.format('%016d', first)
      local time_text = string.format(time < 2 ^ 53 and '%d' or '%.0f', time) -- a delay can have any length
      local lock_text = (is_firm and '0' or '') .. time_text .. ' ' .. owner
      local text = first_text .. string.format(' %d %d ', last, attempts) .. lock_text
      by_offset[#by_offset + 1], by_offset[#by_offset + 2] = first_text, text
      by_time[#by_time + 1], by_time[#by_time + 2] = time_text, text
    end
    redis.call('ZADD', held, unpack(by_offset))
    redis.call('ZADD', due, unpack(by_time))
  end
end

-- Publishes a notification on the channel `free`, with `text` if there is one. It wakes members that wait for records.
-- Scripts also use it to publish a change of a job or of the schedules.
local function announce_free(free, text)
  local seconds, microseconds = unpack(redis.call('TIME'))
  local six_digits = string.sub('00000' .. microseconds, -6)
  announce(free, text or '0', seconds .. six_digits)
end
