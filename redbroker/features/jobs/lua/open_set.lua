-- open_set: stores an open job set with its final job, and returns its `id`.
--
-- If another set has the same creator or unique key, nothing is stored, and the id of that set is returned.
-- `follows` is '*' if the set may follow any finished one.
--
-- `unique_key` is the hash of the key, followed by that of the final function unless all functions share the key.
-- 0.12.0 stores only the first. While such a set has the same final function, the new one takes its key.
--
-- KEYS     state sets set_times schedules
-- ARGV     topic_id id final creator unique_key keep_ms:int batch follows
-- RETURNS  id
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock job_sets write_for_wait

local stored_topic_id = redis.call('HGET', state, 'id')
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
local now = clock()
local KEY_HASH_CHARACTERS = 16
local key_hash = string.sub(unique_key, 1, KEY_HASH_CHARACTERS)
if key_hash ~= unique_key then
  for _, earlier_id in ipairs(redis.call('HMGET', sets, '@' .. key_hash, '@!' .. key_hash)) do
    local earlier = earlier_id and load_set(sets, earlier_id)
    if earlier and earlier.final == final then unique_key = key_hash end
  end
end
local set = {state = 'open', final = final, creator = creator, unique = unique_key, keep_ms = keep_ms, opened_ms = now}
if follows ~= '*' then set.follows = follows end
local other_id = find_same_set(sets, set)
if other_id or load_set(sets, id) then
  write_for_wait(sets)
  if other_id then continue_chain(sets, set_times, schedules, other_id, set) end
  return other_id or id
end
redis.call('HSET', sets, id .. ':final', batch)
store_set(sets, id, set)
set_due(set_times, id, now + OPEN_MS)
return id
