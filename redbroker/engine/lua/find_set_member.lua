-- find_set_member: returns whether a member of a job set has 'ended', is 'cancelled' with its set, or is 'unfinished'.
--
-- If the set or the member is not stored, it returns 'unknown'.
--
-- KEYS     state sets set_members set_times schedules
-- ARGV     id token
-- RETURNS  status
-- USES     job_sets

local number = redis.call('HGET', sets, id .. '#' .. token)
if not number then return 'unknown' end
if redis.call('HEXISTS', sets, id .. '=' .. number) == 1 then return 'ended' end
return load_set(sets, id).is_cancelled == 1 and 'cancelled' or 'unfinished'
