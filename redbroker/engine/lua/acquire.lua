-- acquire: locks records of a partition for a member of a share group (KIP-932).
--
-- First come records that are due again: they were released, or their lock has ended. Then come new ones, up to
-- `limit`, where the caller's records end, without those that are cancelled. With `new_first`, it takes only new ones
-- if there are some.
--
-- `most` is how many records the member wants. With `whole`, it also gets the other new ones up to `limit`, so that a
-- batch is not divided. `in_flight_max` limits the records that are not finished.
--
-- One record can be the reason that a whole range fails. So from half of `attempts_max` on, a member gets fewer records
-- each time, and the last attempt of a record is for it alone. With `one_by_one`, members release only the records that
-- have failed. Then this only applies to records whose lock has ended. If members allow some records fewer attempts,
-- `alone_from` is the first attempt that can be the last one.
--
-- After `attempts_max`, records are finished. With `dead_letters`, the caller first copies them to the dead-letter
-- topic; then it accepts them with the owner in the result.
--
-- If the group is new here, it begins at `begin`. If that is -1, nothing is acquired and `next` is -1.
--
-- The records that the caller has read before are the same if the log still has their `leader_epoch`. With an
-- `announced_epoch`, it has not read them yet: `limit` is from a notification. Then it gets new records only in this
-- leader epoch, and if no transaction is open, because otherwise it may be unable to read them.
--
-- `next` is the first offset that was never acquired. `wait_ms` is the time until another record is due again, or -1.
-- It is only known if fewer than `most` were acquired, or if `most` is 0. `delayed_ms` is the time until a record in
-- `delayed` is due, or -1 if that takes more than some seconds. A `range` has: first offset, last offset, attempts,
-- `expired`, owner. `expired` is 1 if the lock of the last attempt has ended, because the member died or was too slow.
--
-- KEYS     state shares held due delayed cancelled
-- ARGV     topic_id group owner begin:int limit:int most:int whole:int new_first:int announced_epoch:int
-- ARGV     lock_ms:int attempts_max:int in_flight_max:int dead_letters:int one_by_one:int alone_from:int
-- RETURNS  leader_epoch next wait_ms delayed_ms range...
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed allow_when_full

local id, local_start, first_offset, log_end, epoch, stable =
  unpack(redis.call('HMGET', state, 'id', 'start', 'first', 'next', 'epoch', 'stable'))
if id ~= topic_id then return wrong_topic(id) end
if announced_epoch >= 0 and (stable or announced_epoch ~= tonumber(epoch)) then limit = 0 end
local log_start = tonumber(first_offset or local_start)
log_end = tonumber(log_end)
local old_next, in_flight, more = share_of(shares, group)
if not old_next and begin < 0 then return {tonumber(epoch), -1, -1, -1} end
local next_offset = math.max(math.min(old_next or begin, log_end), log_start)
in_flight = in_flight or 0

local now = clock()
local removed, added, ranges, count = {}, {}, {}, 0
local few_from, alone = math.max(2, math.ceil(alone_from / 2)), false

local function lock(first, last, attempts, new_owner, expired)
  add_range(added, first, last, attempts, now + lock_ms, new_owner)
  add_range(ranges, first, last, attempts, expired and 1 or 0, new_owner)
  count = count + last - first + 1
end

-- Returns how many records of a range the member gets.
local function share_out(length, attempts, old_owner)
  if one_by_one == 1 and old_owner == FREE then return length end
  if attempts + 1 >= alone_from and alone_from > 2 then
    alone = count == 0
    return alone and 1 or 0
  end
  if attempts >= few_from then return math.max(1, math.floor(length / 2 ^ (attempts - few_from + 1))) end
  return length
end

local has_new = math.min(limit, log_end) > next_offset and in_flight < in_flight_max
local skips_due = in_flight == 0 or new_first == 1 and has_new
for _, text in ipairs(skips_due and {} or redis.call('ZRANGEBYSCORE', due, '-inf', now, 'LIMIT', 0, RANGES_MAX)) do
  if count >= most or alone then break end
  local stored_first, last, attempts, due_at, old_owner = read_range(text)
  local first = math.max(stored_first, math.min(log_start, last + 1)) -- retention may have deleted records
  local reason = string.match(old_owner, '^' .. DEAD .. '(%d)$') or (attempts >= attempts_max and EXHAUSTED)
  local wanted = last - first + 1
  if reason and dead_letters == 0 then first, wanted = last + 1, 0 end
  if wanted > 0 and not reason then wanted = share_out(wanted, attempts, old_owner) end
  wanted = math.min(wanted, most - count)
  if wanted > 0 or first > last then
    removed[#removed + 1] = text
    in_flight = in_flight - (first - stored_first)
    local rest = first + wanted
    if wanted > 0 then
      local expired = string.sub(old_owner, 1, 1) == '='
      lock(first, rest - 1, reason and attempts or attempts + 1, reason and DEAD .. reason or owner, expired)
    end
    if rest <= last then add_range(added, rest, last, attempts, due_at, old_owner) end
  end
end

if count < most and not alone then
  local wanted = math.min(limit, log_end) - next_offset
  if whole == 0 then wanted = math.min(wanted, most - count) end
  wanted = math.min(wanted, in_flight_max - in_flight)
  if wanted > 0 then
    local last, before = next_offset + wanted - 1, count
    for _, text in ipairs(has_cancelled(more) and redis.call('ZRANGEBYSCORE', cancelled, next_offset, last) or {}) do
      if tonumber(text) > next_offset then lock(next_offset, tonumber(text) - 1, 1, owner) end
      next_offset = tonumber(text) + 1
    end
    if next_offset <= last then lock(next_offset, last, 1, owner) end
    next_offset, in_flight = last + 1, in_flight + count - before
  end
end

if #removed + #added > 0 or next_offset ~= old_next then
  allow_when_full(shares) -- finished records leave Redis
  store_ranges(held, due, removed, added)
  store_share(shares, group, next_offset, in_flight, more)
end
local earliest = (count < most or most == 0) and in_flight > 0 and redis.call('ZRANGE', due, 0, 0, 'WITHSCORES')[2]
local wait_ms = earliest and math.max(0, tonumber(earliest) - now) or -1
local reply = {tonumber(epoch), next_offset, wait_ms, next_delayed(delayed, now)}
for _, each in ipairs(ranges) do reply[#reply + 1] = each end -- too many for `unpack`
return reply
