-- tier_replace: puts an object that an erasure has rewritten in the place of the old one: in the log, in `waste`, or
-- nowhere if Redis does not know it. The old one is due for deletion at once. The call can be repeated.
--
-- `held` is 0 if the lease is lost. Then the new object is due instead: it may have what another erasure has removed.
--
-- KEYS     state janitor objects waste
-- ARGV     topic_id holder lease_ms:int rid old_name new_name
-- RETURNS  held
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic lease allow_when_full replace_object

local id = redis.call('HGET', state, 'id')
if id ~= topic_id then return wrong_topic(id) end
allow_when_full(state)
if not renew_lease(state, janitor, topic_id, holder, lease_ms, rid) then
  redis.call('ZADD', waste, 0, new_name)
  return 0
end
if not replace_object(state, objects, old_name, new_name) then
  local due = redis.call('ZSCORE', waste, old_name)
  if due and tonumber(due) > 0 then redis.call('ZADD', waste, due, new_name) end -- 0: this call is a repetition
end
redis.call('ZADD', waste, 0, old_name)
return 1
