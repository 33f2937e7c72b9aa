-- find_set_member: returns whether a member of a job set has 'ended', is 'cancelled' with its set, or is 'unfinished'.
--
-- KEYS     state sets set_members set_times schedules
-- ARGV     id token
-- RETURNS  status
-- USES     job_sets

local set = load_set(sets, id)
if not set then return 'unfinished' end
local number = redis.call('HGET', sets, id .. '#' .. token)
if number and redis.call('HEXISTS', sets, id .. '=' .. number) == 1 then return 'ended' end
return set.is_cancelled == 1 and 'cancelled' or 'unfinished'
