-- take_due_sets: returns the job sets that the caller should check now, and deletes old sets.
--
-- A running set is due again after half the time for which none of its members has ended, so that sets which wait for
-- long cost little. A finished one is returned if its final job may still need it: the caller decides, and ends it with
-- end_set_member.lua. `wait_ms` is the time until the next set is due, or -1.
--
-- KEYS     sets set_members set_times
-- RETURNS  wait_ms id...
-- USES     clock job_sets allow_when_full

local SETS_MAX = 20
local FINISHED_CHECK_MS = 86400000
local removals_left = 500 -- so many members does one call remove at most

-- Removes the last members of a deleted set, and the set itself if none is left.
local function remove_entries(id, set)
  while set.total > 0 and removals_left > 0 do
    local number = string.format('%d', set.total)
    local member = redis.call('HGET', sets, id .. ':' .. number) or ''
    redis.call('HDEL', sets, id .. ':' .. number, id .. '=' .. number, id .. '#' .. string.match(member, '^%x*'))
    redis.call('ZREM', set_members, member_entry(id, UNSENT, number), member_entry(id, SENT, number))
    set.total = set.total - 1
    removals_left = removals_left - 1 - math.floor(#member / 4096) -- large ones take longer to read
  end
  if set.total > 0 then return store_set(sets, id, set) end
  redis.call('HDEL', sets, id, id .. ':final')
  redis.call('ZREM', set_times, id)
end

if redis.call('EXISTS', set_times) == 0 then return {-1} end
local now = clock()
local due_ids = {}
for _, id in ipairs(redis.call('ZRANGEBYSCORE', set_times, '-inf', now, 'LIMIT', 0, SETS_MAX)) do
  allow_when_full(sets)
  local set = load_set(sets, id)
  if not set then
    redis.call('ZREM', set_times, id) -- Redis has evicted the sets
  elseif set.state == 'running' then
    local interval_ms = math.max(CHECK_MS_MIN, math.min(CHECK_MS_MAX, (now - set.changed_ms) / 2))
    set_due(set_times, id, now + interval_ms)
    due_ids[#due_ids + 1] = id
  elseif set.state == 'finished' and not set.is_released then
    set_due(set_times, id, now + FINISHED_CHECK_MS)
    due_ids[#due_ids + 1] = id
  else
    discard_set(sets, set_times, id, set)
    remove_entries(id, set)
  end
end
local first_ms = redis.call('ZRANGE', set_times, 0, 0, 'WITHSCORES')[2]
return {first_ms and math.max(0, tonumber(first_ms) - now) or -1, unpack(due_ids)}
