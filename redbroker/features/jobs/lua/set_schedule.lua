-- set_schedule: replaces a schedule, and stores a record that it makes due.
--
-- Nothing happens unless the schedule is still `known_value`, or `known_value` is "any": so each time is used once, by
-- one process. An empty `value` deletes the schedule. Such a call can be repeated with the same `id`. An empty `batch`
-- stores no record; otherwise see delay.lua.
--
-- If the schedule is now the first one that is due, a notification is published on the channel `schedules`. Processes
-- look at the others when the first one is due.
--
-- With a `group`, the record has `name` as its unique key. If the group has not finished another job of its function
-- with that key, only the schedule is replaced, and `done` is 2.
--
-- KEYS     state shares delayed delayed_batches schedules schedule_times
-- OPTIONAL held unique log epochs
-- ARGV     topic_id name known_value value id batch group
-- RETURNS  done
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed unique_keys write_for_wait

local stored_topic_id, local_start, first_offset = unpack(redis.call('HMGET', state, 'id', 'start', 'first'))
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
if value == '' and is_done(delayed, id) then
  write_for_wait(schedules)
  return 1
end
local stored_value = redis.call('HGET', schedules, name) or ''
if known_value ~= 'any' and stored_value ~= known_value then return 0 end
if value == '' then
  if stored_value == '' then return 0 end
  redis.call('HDEL', schedules, name)
  redis.call('ZREM', schedule_times, name)
  keep_ids(delayed, {id}, clock())
else
  redis.call('HSET', schedules, name, value)
  redis.call('ZADD', schedule_times, string.match(value, '^%d+'), name)
  if batch == '' and redis.call('ZRANGE', schedule_times, 0, 0)[1] == name then
    announce_free(schedules)
  end
end
local unique_key = ''
if group ~= '' then
  local function find_owner(key)
    local owner_id, offset = string.match(redis.call('HGET', unique, key) or '', '^(%S+) (%-?%d+)')
    if not owner_id then return nil end
    local is_in_log = offset ~= '-1'
    if is_in_log and is_finished(shares, group, held, tonumber(first_offset or local_start), tonumber(offset)) then
      return nil
    end
    return owner_id, offset
  end
  local function load_batch(owner_id, offset)
    return load_owner_batch(delayed_batches, log, epochs, owner_id, offset)
  end
  unique_key = choose_unique_key(unique, name, batch, find_owner, load_batch)
  if find_owner(unique_key) then return 2 end
  redis.call('HSET', unique, unique_key, id .. ' -1')
end
if batch ~= '' then
  store_delayed(delayed, delayed_batches, id, unique_key, clock(), batch)
  return announce_delayed(shares, 1)
end
return 1
