-- fetch_offsets: returns the committed offsets of some partitions, or of all.
--
-- A member of a consumer or streams group must use its current epoch. There is one `entry` per partition, or nil. With
-- `everything`, each partition comes before its entry.
--
-- With `stable`, a partition with pending offsets of an open transaction has an empty entry.
--
-- KEYS     head sessions offsets pending_offsets
-- ARGV     member_id epoch:int everything:int stable:int
-- REST     partition
-- RETURNS  entry...
-- ERRORS   UNKNOWN_MEMBER_ID FENCED_INSTANCE_ID STALE_MEMBER_EPOCH ILLEGAL_GENERATION
-- USES     reject session

local group_type = (epoch >= 0 or member_id ~= '') and redis.call('HGET', head, 'type')
if (group_type == 'consumer' and epoch >= 0) or group_type == 'streams' then
  local session, rejection = load_session(head, sessions, member_id, '')
  if rejection then return rejection end
  if epoch ~= session.epoch then
    if string.find(session.flags, 'c', 1, true) then -- a member with the classic protocol
      return reject('ILLEGAL_GENERATION', 'the member has another generation')
    end
    return reject('STALE_MEMBER_EPOCH', 'the member epoch is ' .. session.epoch)
  end
end
local pending = {} -- by partition: the empty entry that replaces its committed one
if stable == 1 then
  for _, field in ipairs(redis.call('HKEYS', pending_offsets)) do
    local partition = string.match(field, ' (.*)$')
    if partition then pending[partition] = '' end
  end
end
local entries = {}
if everything == 1 then
  local stored_offsets = redis.call('HGETALL', offsets)
  for i = 1, #stored_offsets, 2 do
    if not pending[stored_offsets[i]] then
      entries[#entries + 1] = stored_offsets[i]
      entries[#entries + 1] = stored_offsets[i + 1]
    end
  end
  for partition in pairs(pending) do
    entries[#entries + 1] = partition
    entries[#entries + 1] = ''
  end
  return entries
end
local FIELDS_AT_ONCE = 1000 -- `unpack` has a limit
for first = REST, #ARGV, FIELDS_AT_ONCE do
  local partitions = {unpack(ARGV, first, math.min(first + FIELDS_AT_ONCE - 1, #ARGV))}
  local stored_entries = redis.call('HMGET', offsets, unpack(partitions))
  for i, partition in ipairs(partitions) do
    entries[#entries + 1] = pending[partition] or stored_entries[i]
  end
end
return entries
