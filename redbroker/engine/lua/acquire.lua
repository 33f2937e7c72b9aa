-- acquire: locks records of a partition for a member of a share group (KIP-932).
--
-- First come records that are due again: they were released, or their lock has ended. Then come new ones, up to
-- `limit`, where the caller's records end, without those that are cancelled. With `new_first`, it takes only new ones
-- if there are some.
--
-- `records_max` is how many records the member wants. With `whole_batches`, it also gets the other new ones up to
-- `limit`, so that a batch is not divided. `in_flight_max` limits the records that are not finished. While jobs are
-- parked (parked_jobs.lua), it limits the other ranges instead, so that these jobs hold up no others.
--
-- One record can be the reason that a whole range fails. So from half of `attempts_max` on, a member gets fewer records
-- each time, and the last attempt of a record is for it alone. With `one_by_one`, members release only the records that
-- have failed. Then this only applies to records whose lock has ended. If members allow some records fewer attempts,
-- `alone_from` is the first attempt that can be the last one.
--
-- Locks are firm from attempt `firm_from` on, and after a lock that has ended. The flags of the group have the time of
-- a recent call, for lib/silence.lua. With `firm_from` 0, as for Kafka's clients, neither applies.
--
-- After `attempts_max`, records are finished. With `dead_letters`, the caller first copies them to the dead-letter
-- topic; then it accepts them with the owner in the result.
--
-- If the group is new here, it begins at `initial_offset`. If that is -1, nothing is acquired and `next` is -1.
--
-- The records that the caller has read before are the same if the log still has their `leader_epoch`. With a
-- `notified_epoch`, it has not read them yet: `limit` is from a notification. Then it gets new records only in this
-- leader epoch, and if no transaction is open, because otherwise it may be unable to read them.
--
-- `next` is the first offset that was never acquired. `wait_ms` is the time until another record is due again, or -1.
-- It is only known if fewer than `records_max` were acquired, or if `records_max` is 0. `delayed_ms` is the time until
-- a record in `delayed` is due, or -1 if that takes more than some seconds. A `range` has: first offset, last offset,
-- attempts, `expired`, owner. `expired` is 1 if the lock of the last attempt has ended, because the member died or was
-- too slow.
--
-- KEYS     state shares held due delayed cancelled parked
-- ARGV     topic_id group owner initial_offset:int limit:int records_max:int whole_batches
-- ARGV     new_first notified_epoch:int lock_ms:int attempts_max:int in_flight_max:int dead_letters
-- ARGV     one_by_one alone_from:int firm_from:int
-- RETURNS  leader_epoch next wait_ms delayed_ms range...
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed allow_when_full silence

local id, local_start, first_offset, log_end, epoch, stable =
  unpack(redis.call('HMGET', state, 'id', 'start', 'first', 'next', 'epoch', 'stable'))
if id ~= topic_id then return wrong_topic(id) end
epoch = epoch + 0
if notified_epoch >= 0 and (stable or notified_epoch ~= epoch) then limit = 0 end
local log_start = (first_offset or local_start) + 0
log_end = log_end + 0
local stored_next, in_flight, share_flags = share_of(shares, group)
if not stored_next and initial_offset < 0 then return {epoch, -1, -1, -1} end
local next_offset = math.max(math.min(stored_next or initial_offset, log_end), log_start)
in_flight = in_flight or 0
local parked_count = in_flight > 0 and in_flight + records_max > in_flight_max and redis.call('ZCARD', parked) or 0
if parked_count > 0 then
  local other_count = math.max(0, redis.call('ZCARD', held) - parked_count)
  in_flight_max = in_flight_max + in_flight - other_count
end

local now = clock()
local removed = {} -- the stored ranges that change, as strings
local added = {} -- the ranges to store
local acquired_ranges = {}
local acquired_count = 0
local fewer_from = math.max(2, math.ceil(alone_from / 2)) -- after so many attempts, a member gets fewer records
local is_alone = false -- the member has got a record that it must handle alone

-- Locks the records from `first` to `last` for `new_owner`, and adds them to the reply.
local function lock(first, last, attempts, new_owner, lock_expired)
  local is_firm = (firm_from > 0 and (lock_expired or attempts >= firm_from)) or nil
  add_range(added, first, last, attempts, now + lock_ms, new_owner, is_firm)
  add_range(acquired_ranges, first, last, attempts, lock_expired and 1 or 0, new_owner)
  acquired_count = acquired_count + last - first + 1
end

-- Returns how many records the member gets of a range that is due again. Sets `is_alone` if it gets one record, for
-- what can be its last attempt.
local function limit_retry_count(length, attempts, old_owner)
  if one_by_one == '1' and old_owner == FREE then return length end
  if attempts + 1 >= alone_from and alone_from > 2 then
    is_alone = acquired_count == 0
    return is_alone and 1 or 0
  end
  if attempts >= fewer_from then
    local halvings = attempts - fewer_from + 1
    return math.max(1, math.floor(length / 2 ^ halvings))
  end
  return length
end

-- Gives the locks of all members the time back that has passed since `called_ms`.
local function extend_locks(called_ms)
  local old_ranges = {}
  local new_ranges = {}
  local from = string.format('%d', called_ms)
  local to = string.format('%d', now + KEPT_MS_MAX)
  for _, stored_range in ipairs(redis.call('ZRANGEBYSCORE', due, from, to, 'LIMIT', 0, 100 * RANGES_MAX)) do
    if string.find(stored_range, ' =', 1, true) then
      local first, last, attempts, due_ms, member, is_firm = read_range(stored_range)
      old_ranges[#old_ranges + 1] = stored_range
      add_range(new_ranges, first, last, attempts, end_after_silence(due_ms, called_ms, now, lock_ms), member, is_firm)
    end
  end
  store_ranges(held, due, old_ranges, new_ranges)
end

local must_store_call = false
if firm_from > 0 then
  local called_ms = tonumber(string.match(share_flags or '', ' called=(%d+)'))
  if in_flight > 0 and called_ms and is_silence(called_ms, now, lock_ms) then extend_locks(called_ms) end
  must_store_call = in_flight > 0 and math.abs(now - (called_ms or 0)) > lock_ms / 10
  share_flags = string.gsub(share_flags or '', ' called=%d+', '') .. string.format(' called=%d', now)
end

-- 1. Records that are due again.
local has_new = math.min(limit, log_end) > next_offset and in_flight < in_flight_max
local skips_due = in_flight == 0 or (new_first == '1' and has_new)
if not skips_due then
  local due_ranges = redis.call('ZRANGEBYSCORE', due, '-inf', string.format('%d', now), 'LIMIT', '0', RANGES_MAX)
  for _, stored_range in ipairs(due_ranges) do
    if acquired_count >= records_max or is_alone then break end
    local stored_first, last, attempts, due_ms, old_owner = read_range(stored_range)
    local first = math.max(stored_first, math.min(log_start, last + 1)) -- retention may have deleted records
    local dead_reason = string.match(old_owner, '^' .. DEAD .. '(%d)$') or (attempts >= attempts_max and EXHAUSTED)
    local count = last - first + 1
    if dead_reason and dead_letters == '0' then -- nothing must be copied, so the whole range is finished
      first = last + 1
      count = 0
    end
    if count > 0 and not dead_reason then count = limit_retry_count(count, attempts, old_owner) end
    count = math.min(count, records_max - acquired_count)
    if count > 0 or first > last then
      removed[#removed + 1] = stored_range
      in_flight = in_flight - (first - stored_first)
      local rest_first = first + count -- the records from here on keep their state
      if count > 0 then
        local lock_expired = string.sub(old_owner, 1, 1) == '='
        if dead_reason then
          lock(first, rest_first - 1, attempts, DEAD .. dead_reason, lock_expired)
        else
          lock(first, rest_first - 1, attempts + 1, owner, lock_expired)
        end
      end
      if rest_first <= last then add_range(added, rest_first, last, attempts, due_ms, old_owner) end
    end
  end
end

-- 2. New records.
if acquired_count < records_max and not is_alone then
  local count = math.min(limit, log_end) - next_offset
  if whole_batches == '0' then count = math.min(count, records_max - acquired_count) end
  count = math.min(count, in_flight_max - in_flight)
  if count > 0 then
    local last = next_offset + count - 1
    local acquired_before = acquired_count
    if has_cancelled(share_flags) then -- lock only the records between the cancelled ones
      for _, member in ipairs(redis.call('ZRANGEBYSCORE', cancelled, next_offset, last)) do
        local cancelled_offset = tonumber(member)
        if cancelled_offset > next_offset then lock(next_offset, cancelled_offset - 1, 1, owner) end
        next_offset = cancelled_offset + 1
      end
    end
    if next_offset <= last then lock(next_offset, last, 1, owner) end
    next_offset = last + 1
    in_flight = in_flight + acquired_count - acquired_before
  end
end

-- 3. Store the changes, and reply.
if #removed + #added > 0 or next_offset ~= stored_next or must_store_call then
  allow_when_full(shares) -- finished records leave Redis
  store_ranges(held, due, removed, added)
  store_share(shares, group, next_offset, in_flight, share_flags)
end
local wait_ms = -1
if (acquired_count < records_max or records_max == 0) and in_flight > 0 then
  local earliest_due_ms = redis.call('ZRANGE', due, '0', '0', 'WITHSCORES')[2]
  if earliest_due_ms then wait_ms = math.max(0, earliest_due_ms - now) end
end
local reply = {epoch, next_offset, wait_ms, next_delayed(delayed, now)}
for _, range in ipairs(acquired_ranges) do -- there can be too many for `unpack`
  reply[#reply + 1] = range
end
return reply
