-- member_heartbeat: checks the heartbeat of a group member and extends its session.
--
-- Most heartbeats need only this call: it does not load the group, and writes one deadline.
--
-- `steady` is 0 if the caller must load the group, because the member needs a full response, or because the request has
-- another `protocol` than the member: classic, consumer, share or streams.
--
-- KEYS     head sessions beats
-- ARGV     member_id epoch:int instance protocol
-- RETURNS  steady
-- ERRORS   UNKNOWN_MEMBER_ID FENCED_INSTANCE_ID ILLEGAL_GENERATION REBALANCE_IN_PROGRESS
-- USES     reject session allow_when_full

local group_type, phase, generation = unpack(redis.call('HMGET', head, 'type', 'phase', 'epoch'))
if not group_type then return reject('UNKNOWN_MEMBER_ID', 'the group does not exist') end
if protocol ~= 'classic' and protocol ~= group_type then return 0 end
local session, rejection = load_session(head, sessions, member_id, instance)
if rejection then return rejection end

allow_when_full(head)
if group_type ~= 'classic' then
  local is_classic_member = string.find(session.flags, 'c', 1, true) ~= nil
  local is_classic_request = protocol == 'classic'
  if is_classic_request ~= is_classic_member then return 0 end
  if epoch ~= session.epoch then
    if is_classic_member then
      return reject('ILLEGAL_GENERATION', 'the member has another generation')
    end
    return 0
  end
  extend_session(beats, member_id, session)
  local needs_full_response = string.find(session.flags, 'n', 1, true)
  return needs_full_response and 0 or 1
end

if epoch ~= tonumber(generation) then
  return reject('ILLEGAL_GENERATION', 'the generation is ' .. generation)
end
extend_session(beats, member_id, session)
if phase == 'PreparingRebalance' then
  return reject('REBALANCE_IN_PROGRESS', 'the group is rebalancing')
end
return 1
