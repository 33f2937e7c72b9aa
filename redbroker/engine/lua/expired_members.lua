-- expired_members: returns the members of a group whose session has expired, and what else its coordinator needs.
--
-- With `renew`, every member gets a new session timeout. A worker passes it when it begins to coordinate the group,
-- or when it has lost the connection to Redis. A member whose session expired more than `overdue_ms` ago also gets
-- one: no worker has checked the group meanwhile.
--
-- That happens once after the last heartbeat of a member. Otherwise a dead member would stay if workers often restart.
-- So the end of a renewed session has a fraction, and a heartbeat stores one without.
--
-- `next_session_ms` is the next end of a session, or -1.
--
-- KEYS     head sessions beats offsets pending_offsets
-- ARGV     renew:int overdue_ms:int
-- RETURNS  version now type protocol_type phase since deadline has_offsets next_session_ms member_id...
-- USES     clock

local now = clock()
local version, group_type, protocol_type, phase, since, deadline =
  unpack(redis.call('HMGET', head, 'version', 'type', 'protocol_type', 'phase', 'since', 'deadline'))
local has_offsets = math.min(1, redis.call('EXISTS', offsets, pending_offsets))
if not version then return {'0', now, '', '', '', 0, 0, has_offsets, -1} end

local expired_ids = {}
local latest_end = renew == 1 and '+inf' or now
local session_ends = redis.call('ZRANGEBYSCORE', beats, '-inf', latest_end, 'WITHSCORES')
for i = 1, #session_ends, 2 do
  local member_id = session_ends[i]
  local end_ms = tonumber(session_ends[i + 1])
  local timeout = string.match(redis.call('HGET', sessions, member_id) or '', '^(%d+)')
  local was_renewed = end_ms % 1 ~= 0
  if timeout and not was_renewed and (renew == 1 or end_ms < now - overdue_ms) then
    redis.call('ZADD', beats, math.floor(now) + tonumber(timeout) + 0.5, member_id)
  elseif end_ms <= now then
    expired_ids[#expired_ids + 1] = member_id
  end
end
local next_session_ms = redis.call('ZRANGE', beats, 0, 0, 'WITHSCORES')[2] or -1
return {version, now, group_type, protocol_type, phase, tonumber(since), tonumber(deadline), has_offsets,
  tonumber(next_session_ms), unpack(expired_ids, 1, 1000)}
