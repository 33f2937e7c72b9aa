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
if group_type == 'consumer' and epoch >= 0 or group_type == 'streams' then
  local session, rejected = session_of(head, sessions, member_id, '')
  if rejected then return rejected end
  if epoch ~= session.epoch then
    if string.find(session.flags, 'c', 1, true) then
      return reject('ILLEGAL_GENERATION', 'the member has another generation')
    end
    return reject('STALE_MEMBER_EPOCH', 'the member epoch is ' .. session.epoch)
  end
end
local pending = {}
if stable == 1 then
  for _, field in ipairs(redis.call('HKEYS', pending_offsets)) do
    local partition = string.match(field, ' (.*)$')
    if partition then pending[partition] = '' end
  end
end
local entries = {}
if everything == 1 then
  local stored = redis.call('HGETALL', offsets)
  for i = 1, #stored, 2 do
    if not pending[stored[i]] then
      entries[#entries + 1], entries[#entries + 2] = stored[i], stored[i + 1]
    end
  end
  for partition in pairs(pending) do entries[#entries + 1], entries[#entries + 2] = partition, '' end
  return entries
end
for i = REST, #ARGV do entries[#entries + 1] = pending[ARGV[i]] or redis.call('HGET', offsets, ARGV[i]) end
return entries
