-- session: returns the session of a group member, or nil and an error.
--
-- `instance` is "=<group.instance.id>", or empty if the request has none.
--
-- USES     reject clock
local function load_session(head, sessions, member_id, instance)
  if instance ~= '' then
    local owner = redis.call('HGET', head, 'static:' .. string.sub(instance, 2))
    if owner and owner ~= member_id then
      return nil, reject('FENCED_INSTANCE_ID', 'another member has this group.instance.id')
    end
    if not owner then
      return nil, reject('UNKNOWN_MEMBER_ID', 'no member has this group.instance.id')
    end
  end
  local stored_session = redis.call('HGET', sessions, member_id)
  if not stored_session then
    return nil, reject('UNKNOWN_MEMBER_ID', 'the group has no member with this id')
  end
  local timeout, epoch, flags = string.match(stored_session, '^(%d+) (%-?%d+) (%S+)')
  return {timeout = timeout + 0, epoch = epoch + 0, flags = flags}
end

-- Moves the deadline of a member to one session timeout from now. A member that waits for a rebalance has no deadline,
-- and gets none here (XX).
local function extend_session(beats, member_id, session)
  redis.call('ZADD', beats, 'XX', string.format('%d', clock() + session.timeout), member_id)
end
