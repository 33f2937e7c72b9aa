-- finish_set: sends the final job of a job set whose members have all ended, unless that was done before.
--
-- The job becomes a delayed record that is due now (see delay.lua), and has the id of the set. `batch` is the stored
-- final job with the current time, which a script cannot write into it because of the checksum.
--
-- KEYS     sets set_times shares delayed delayed_batches unique
-- ARGV     id lookup_key batch unfinished_ms:int
-- RETURNS  done
-- USES     clock job_sets delayed write_for_wait

write_for_wait(sets) -- also allows the rest in a full Redis: the job only moves
local set = load_set(sets, id)
if not set or not is_complete(set) then return 0 end
local now = clock()
set.state = 'finished'
set.changed_ms = now
store_set(sets, id, set)
free_name(sets, id, set.unique)
-- No set waits for one without `follows`: its final job does not mark its chain.
if set.unique ~= '' and set.follows then redis.call('HSET', sets, '@!' .. set.unique, id) end
set_due(set_times, id, now + unfinished_ms)
redis.call('HDEL', sets, id .. ':final')
if redis.call('HEXISTS', delayed_batches, id) == 1 then return 1 end -- no sender may replace a job by using its id
redis.call('HSETNX', unique, lookup_key, id .. ' -1')
store_delayed(delayed, delayed_batches, id, lookup_key, string.format('%.0f', now), batch)
return announce_delayed(shares, 1)
