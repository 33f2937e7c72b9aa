-- create_topic: creates a topic.
--
-- If the call is sent twice, the second one returns the same result. It also writes: WAIT would otherwise count
-- replicas that do not have the topic.
--
-- As in Kafka, a name that differs from an existing one only in '.' and '_' is rejected: metric names would collide.
--
-- KEYS     topics versions changes journal
-- OPTIONAL unlogged
-- ARGV     name topic_id partitions configs topics_max:int
-- REST     others_max note
-- RETURNS  version created_ms
-- ERRORS   TOPIC_ALREADY_EXISTS INVALID_TOPIC_EXCEPTION POLICY_VIOLATION KAFKA_STORAGE_ERROR
-- USES     reject journal topics_lost collision keep_note

local stored_topic = redis.call('HGET', topics, name)
if stored_topic then
  local topic = cjson.decode(stored_topic)
  if topic.id ~= topic_id then
    return reject('TOPIC_ALREADY_EXISTS', 'topic ' .. name .. ' already exists')
  end
  redis.call('HSET', topics, name, stored_topic)
  return {redis.call('HGET', versions, 'topics'), string.format('%.0f', topic.created_ms)}
end
if are_topics_lost(topics, versions) then return reject_lost(versions) end
if redis.call('HLEN', topics) >= topics_max then
  return reject('POLICY_VIOLATION', 'topics_max (' .. topics_max .. ') topics exist already')
end
local colliding_name = find_collision(topics, name)
if colliding_name then
  return reject('INVALID_TOPIC_EXCEPTION', 'topic ' .. name .. ' collides with existing topic ' .. colliding_name)
end

local version = publish_in_journal(journal, versions, changes, name)
redis.call('HSET', topics, name,
  '{"id":"' .. topic_id .. '","partitions":' .. partitions .. ',"configs":' .. configs
    .. ',"created_ms":' .. version .. '}')
redis.call('HSET', versions, 'listed', version)
if unlogged then keep_note(unlogged, changes, ARGV[REST], ARGV[REST + 1]) end
return {version, version}
