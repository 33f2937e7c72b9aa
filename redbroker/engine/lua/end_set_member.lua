-- end_set_member: stores how a member of a job set has ended, and returns whether the final job is due.
--
-- The first outcome of a member stays. An empty `token` stands for the final job. Unless that has failed, and may be
-- redriven, the set is then kept for only `keep_ms` more.
--
-- KEYS     sets set_members set_times
-- ARGV     id token outcome result
-- RETURNS  is_complete
-- USES     clock job_sets allow_when_full write_for_wait

local SMALL_BYTES = 4096 -- as in store_result.lua

local set = load_set(sets, id)
if not set then return 0 end
if #result <= SMALL_BYTES then allow_when_full(sets) end
if token == '' then
  if set.state == 'finished' and outcome ~= 'failed' then set_due(set_times, id, clock() + set.keep_ms) end
  return 0
end
local number = set.state == 'running' and redis.call('HGET', sets, id .. '#' .. token)
if number and redis.call('HSETNX', sets, id .. '=' .. number, outcome .. ' ' .. result) == 1 then
  redis.call('ZREM', set_members, member_entry(id, UNSENT, number), member_entry(id, SENT, number))
  set[outcome] = set[outcome] + 1
  set.changed_ms = clock()
  store_set(sets, id, set)
else
  write_for_wait(sets)
end
return is_complete(set) and 1 or 0
