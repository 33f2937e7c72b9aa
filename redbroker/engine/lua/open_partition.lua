-- open_partition: creates an empty log for a partition, or keeps the one that this topic has.
--
-- The log of an older topic with the same name is deleted first. The creation time decides which topic is newer, so a
-- worker with an old list of topics cannot delete a newer log.
--
-- A new log begins with epoch 1, but with an epoch from the clock in two cases. Clients then notice that the log has
-- changed.
-- - `again` is 1: the log is missing although the topic is not new. It may have been lost with its master.
-- - A topic with the same name was deleted. Its producers continue their sequences (see lib/producers.lua).
--
-- If a log exists without its state, Redis has evicted or deleted the state. The records are kept.
--
-- KEYS     log state epochs producers times janitor compacted compacted_times transactions open aborted
-- KEYS     objects waste shares delayed delayed_batches unique schedules schedule_times sets set_members set_times
-- ARGV     topic_id created_ms:int again:int
-- RETURNS  created
-- ERRORS   UNKNOWN_TOPIC_ID CORRUPT_MESSAGE
-- USES     reject leader_epoch share_keys empty_log

local PRODUCERS_MAX = 1000 -- with more producers, some may have to wait until none of their batches can be under way

-- pcall: this key can be a string, the state of a group whose name is a number (see load_group.lua).
local id, created, old_epoch = unpack(redis.pcall('HMGET', state, 'id', 'created', 'epoch'))
if id == topic_id then return 0 end
if created and tonumber(created) > created_ms then
  return reject('UNKNOWN_TOPIC_ID', 'a newer topic has this name')
end
if again == 1 and not created and redis.call('EXISTS', log) == 1 then
  return reject('CORRUPT_MESSAGE', 'Redis has lost the state of this partition (evicted or deleted), but has its log; '
    .. 'fix: in a Redis Cluster, first run `redbroker doctor`, because another master may have it. Otherwise '
    .. 'restore a backup, or delete the topic')
end
local epoch = (again == 1 or old_epoch) and math.max(epoch_of_clock(), tonumber(old_epoch or 0) + 1) or 1
-- Delete what an older topic has left, but remember its producers.
local old_producers = {}
if #KEYS > 100 or redis.call('EXISTS', unpack(KEYS)) > 0 then -- `unpack` has a limit
  local undeclared = undeclared_shares(shares)
  if undeclared then return undeclared end
  if redis.call('HLEN', producers) <= PRODUCERS_MAX then old_producers = redis.call('HKEYS', producers) end
  redis.call('UNLINK', log, state, epochs, producers, times, janitor, compacted, compacted_times, transactions, open,
    aborted, objects, waste, delayed, delayed_batches, unique, schedules, schedule_times, sets, set_members, set_times)
  drop_shares(shares)
end
empty_log(state, epochs, topic_id, string.format('%.0f', created_ms), replication_id(replication_info()), epoch)
for _, producer in ipairs(old_producers) do
  redis.call('HSET', producers, 'before ' .. string.sub(producer, -16), '0 ' .. redis.call('TIME')[1])
end
return 1
