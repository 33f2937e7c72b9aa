-- erase_delayed: deletes records that wait for their time, and returns how many of them were still there.
--
-- `unique_key` is the key under which a job is stored, or empty. Of a staged event, only the batch is deleted. Its
-- member of `delayed` stays for settle_events.lua, which forgets a transaction after its last member.
--
-- KEYS     state delayed delayed_batches unique
-- ARGV     topic_id
-- REST     id unique_key
-- RETURNS  count
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock delayed

local stored_topic_id = redis.call('HGET', state, 'id')
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
local count = 0
for i = REST, #ARGV, 2 do
  local id = ARGV[i]
  local unique_key = ARGV[i + 1]
  if redis.call('HDEL', delayed_batches, id, 'staged ' .. id) > 0 then
    count = count + 1
    redis.call('ZREM', delayed, id .. unique_key)
    if redis.call('HGET', unique, unique_key) == id .. ' -1' then redis.call('HDEL', unique, unique_key) end
    -- So a repeated call of delay.lua does not store the job again. Events have the number of their call for that.
    if string.sub(id, 1, 1) ~= EVENT then keep_ids(delayed, {id}, clock()) end
  end
end
return count
