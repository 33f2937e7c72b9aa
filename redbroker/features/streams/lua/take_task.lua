-- take_task: makes the caller the owner of a stream task, and returns what it needs to continue.
--
-- Each owner has a higher epoch than the one before. From now on, commits of earlier owners are rejected. Epochs follow
-- the clock: if a failover loses one, the next owner must not get the same. The caller reads the stores later, when it
-- needs their keys.
--
-- `producer_id` is stored if the task is new. Its outputs have this producer id, whatever process sends them.
--
-- A stored task whose `counting` is not its `epoch` has no numbers of dropped records. `uncounted` then notes that the
-- numbers from now on are incomplete.
--
-- KEYS     task outbox
-- ARGV     owner producer_id
-- RETURNS  fields entries
-- USES     allow_when_full clock

allow_when_full(task)
local previous_epoch, counting_epoch, last_commit = unpack(redis.call('HMGET', task, 'epoch', 'counting', 'commit'))
if counting_epoch ~= previous_epoch and last_commit ~= '0' then
  redis.call('HSET', task, 'uncounted', 1)
end
local epoch = string.format('%d', math.max(tonumber(previous_epoch or 0) + 1, clock()))
redis.call('HSET', task, 'epoch', epoch, 'counting', epoch, 'owner', owner)
redis.call('HSETNX', task, 'producer', producer_id)
redis.call('HSETNX', task, 'commit', 0)
return {redis.call('HGETALL', task), redis.call('LRANGE', outbox, 0, -1)}
