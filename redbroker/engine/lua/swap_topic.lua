-- swap_topic: replaces the description of a topic if it is still `before` (compare and set).
--
-- `version` is 0 if another change came first. If the call is sent twice, the second one also writes: WAIT would
-- otherwise count replicas that do not have the change.
--
-- KEYS     topics versions changes journal
-- OPTIONAL unlogged
-- ARGV     name before after
-- REST     others_max note
-- RETURNS  version
-- USES     journal allow_when_full keep_note

allow_when_full(topics) -- a shorter retention frees memory
local stored = redis.call('HGET', topics, name)
if stored == after then
  redis.call('HSET', topics, name, after)
  return redis.call('HGET', versions, 'topics')
end
if stored ~= before then return '0' end
redis.call('HSET', topics, name, after)
if unlogged then keep_note(unlogged, changes, ARGV[REST], ARGV[REST + 1]) end
return publish_in_journal(journal, versions, changes, name)
