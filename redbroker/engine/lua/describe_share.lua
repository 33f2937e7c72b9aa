-- describe_share: returns how far a share group has read a partition.
--
-- `first` is the first offset that is not finished, `next` the first one that was never acquired; -1 if the group has
-- not read the partition. `in_flight` records between them are not finished. `locked` has the owners of some of these,
-- each followed by the number of its records.
--
-- `later` records wait for their time. Others are `late`, the first one by `late_ms`, because no member has appended
-- them yet. That time also counts for a schedule. Of the records in flight, `unbegun` ones were returned before their
-- first attempt, and the first one that can be acquired is due for `due_ms`; -1 if since an unknown time. `cancels`
-- records from `next` on are cancelled.
--
-- KEYS     state shares held due delayed cancelled schedule_times
-- ARGV     topic_id group
-- RETURNS  first next in_flight locked later late late_ms unbegun due_ms cancels
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed

local id, local_start, first_offset = unpack(redis.call('HMGET', state, 'id', 'start', 'first'))
if id ~= topic_id then return wrong_topic(id) end
local now = clock()
local later, late, late_ms = count_delayed(delayed, now)
local scheduled_ms = redis.call('ZRANGE', schedule_times, 0, 0, 'WITHSCORES')[2]
late_ms = math.max(late_ms, now - tonumber(scheduled_ms or now))
local next_offset, in_flight, more = share_of(shares, group)
if not next_offset then return {-1, -1, 0, {}, later, late, late_ms, 0, 0, 0} end
local log_start = tonumber(first_offset or local_start)
next_offset = math.max(next_offset, log_start)

local first = first_in_flight(held, log_start) or next_offset
for _, text in ipairs(redis.call('ZRANGEBYSCORE', held, '-inf', log_start - 1, 'LIMIT', 0, 10 * RANGES_MAX)) do
  local from, to = read_range(text) -- deleted ranges stay until they are due
  in_flight = in_flight - (math.min(to + 1, log_start) - from)
end

local locked, place, unbegun, due_ms = {}, {}, 0, nil
for _, text in ipairs(redis.call('ZRANGEBYSCORE', due, '-inf', now, 'LIMIT', 0, 2 * RANGES_MAX)) do
  local from, to, attempts, due_at = read_range(text)
  if to >= log_start then
    due_ms = due_ms or due_at == 0 and -1 or now - due_at
    if attempts == 0 then unbegun = unbegun + to - math.max(from, log_start) + 1 end
  end
end
for _, text in ipairs(redis.call('ZRANGEBYSCORE', due, now + 1, '+inf', 'LIMIT', 0, 10 * RANGES_MAX)) do
  local from, to, attempts, _, owner = read_range(text)
  local count = math.max(0, to - math.max(from, log_start) + 1)
  if attempts == 0 then unbegun = unbegun + count end
  if attempts == 0 and owner == FREE and count > 0 then due_ms = -1 end -- no member knows what to do with it
  if owner ~= FREE and count > 0 then
    if not place[owner] then
      place[owner] = #locked + 2
      locked[place[owner] - 1], locked[place[owner]] = owner, 0
    end
    locked[place[owner]] = locked[place[owner]] + count
  end
end
local cancels = has_cancelled(more) and redis.call('ZCOUNT', cancelled, next_offset, '+inf') or 0
return {first, next_offset, in_flight, locked, later, late, late_ms, unbegun, due_ms or 0, cancels}
