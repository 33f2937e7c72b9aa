-- delete_topic: removes a topic from the list, and adds it to `deleted` until its logs are deleted.
--
-- After a crash, another worker finds it there and deletes the logs.
--
-- If the cluster has a bucket, the topic may have objects there, also if it is not tiered any more. A worker deletes
-- them later, because `waste` names the topic.
--
-- `version` is 0 if this topic does not exist. If the call is sent twice, the second one also writes: WAIT would
-- otherwise count replicas that still have the topic.
--
-- KEYS     topics deleted versions changes journal tier waste
-- OPTIONAL unlogged
-- ARGV     name topic_id
-- REST     others_max note
-- RETURNS  version
-- USES     journal discard_objects keep_note

local stored_topic = redis.call('HGET', topics, name)
local topic = stored_topic and cjson.decode(stored_topic)
if not topic or topic.id ~= topic_id then
  local entry = redis.call('HGET', deleted, topic_id)
  if entry then redis.call('HSET', deleted, topic_id, entry) end
  return '0'
end
redis.call('HDEL', topics, name)
redis.call('HSET', deleted, topic_id, string.format('{"name":"%s","partitions":%.0f,"created_ms":%.0f}',
  name, topic.partitions, topic.created_ms))
if redis.call('EXISTS', tier) == 1 then discard_object(waste, topic_id .. ' ' .. name) end
local version = publish_in_journal(journal, versions, changes, name)
if redis.call('EXISTS', topics) == 0 then redis.call('HDEL', versions, 'listed') end
if unlogged then keep_note(unlogged, changes, ARGV[REST], ARGV[REST + 1]) end
return version
