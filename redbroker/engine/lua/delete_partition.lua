-- delete_partition: deletes the log of a partition if it belongs to this topic.
--
-- For `marker_ms`, Redis keeps the creation time of the topic, the last leader epoch and the names of the producers.
-- So a worker that does not know of the deletion cannot open the log again. A new topic with the same name begins
-- with a greater epoch.
--
-- `held` selects how the key expires, see lib/expire.lua.
--
-- KEYS     log state epochs producers times tail janitor compacted compacted_times transactions open aborted
-- KEYS     objects waste shares delayed delayed_batches unique schedules schedule_times
-- KEYS     sets set_members set_times resending
-- ARGV     topic_id created_ms:int marker_ms:int held:int
-- RETURNS  deleted
-- USES     share_keys announce expire

local id, created, epoch = unpack(redis.pcall('HMGET', state, 'id', 'created', 'epoch')) -- as in open_partition
if id and id ~= topic_id then return 0 end
if created and tonumber(created) > created_ms then return 0 end
local undeclared = undeclared_shares(shares)
if undeclared then return undeclared end
redis.call('UNLINK', log, state, epochs, times, janitor, compacted, compacted_times, transactions, open, aborted,
  objects, waste, delayed, delayed_batches, unique, schedules, schedule_times, sets, set_members, set_times, resending)
drop_shares(shares)
redis.call('HSET', state, 'created', string.format('%.0f', created_ms + 1), 'epoch', epoch or 1)
expire(state, marker_ms, held)
redis.call('PEXPIRE', producers, marker_ms)
announce(tail, 0, 0)
return 1
