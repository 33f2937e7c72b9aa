-- end_set_member: stores how a member of a job set has ended, and returns whether the final job is due.
--
-- The first outcome of a member stays, except that a success replaces a failure: the job was redriven. A finished set
-- stays finished. An empty `token` stands for the final job. Unless that has failed, and may be redriven, the set is
-- then released: it is kept for only `keep_ms` more. A set that waits for this final job is checked now.
--
-- KEYS     sets set_members set_times schedules
-- ARGV     id token outcome result
-- RETURNS  is_complete
-- USES     clock job_sets allow_when_full write_for_wait

local SMALL_BYTES = 4096 -- as in store_result.lua

local set = load_set(sets, id)
if not set then return 0 end
if #result <= SMALL_BYTES then allow_when_full(sets) end
if token == '' then
  free_name(sets, id, '>' .. set.unique)
  if set.state == 'finished' and outcome ~= 'failed' then
    set.is_released = 1
    store_set(sets, id, set)
    set_due(set_times, id, clock() + set.keep_ms)
  end
  local next_id = redis.call('HGET', sets, '@' .. set.unique)
  local next_set = next_id and load_set(sets, next_id)
  if next_set and next_set.after == id then set_due(set_times, next_id, 0, schedules) end
  return 0
end
local number = is_closed(set) and redis.call('HGET', sets, id .. '#' .. token)
local ending = number and redis.call('HGET', sets, id .. '=' .. number)
local is_repaired = ending and outcome == 'succeeded' and string.match(ending, '^failed')
if number and (not ending or is_repaired) then
  redis.call('HSET', sets, id .. '=' .. number, outcome .. ' ' .. result)
  if is_repaired then set.failed = set.failed - 1 end
  redis.call('ZREM', set_members, member_entry(id, UNSENT, number), member_entry(id, SENT, number))
  set[outcome] = set[outcome] + 1
  if set.state == 'running' then set.changed_ms = clock() end
  store_set(sets, id, set)
else
  write_for_wait(sets)
end
return is_complete(set) and 1 or 0
