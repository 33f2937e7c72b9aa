-- move_offsets: replaces committed offsets, unless a group has members or one of the offsets has changed.
--
-- With `despite_members`, the group may have members.
--
-- `known_entry` is the entry that the caller has read, or empty. If an entry has changed, nothing is stored, and
-- `changed` is its partition. An entry that an earlier attempt of the same call has stored counts as unchanged.
--
-- The commit time is inserted between `before` and `after`, as in commit_offsets.lua. `is_new_group` is 1 if the group
-- had no value and no offsets; then the caller adds it to the list of groups.
--
-- KEYS     head offsets
-- ARGV     despite_members:int
-- REST     partition known_entry before after
-- RETURNS  changed is_new_group
-- ERRORS   NON_EMPTY_GROUP GROUP_ID_NOT_FOUND
-- USES     reject clock

local group_type, phase = unpack(redis.call('HMGET', head, 'type', 'phase'))
if group_type == 'share' then
  return reject('GROUP_ID_NOT_FOUND', 'a share group has no committed offsets')
end
if group_type and phase ~= 'Empty' and despite_members == 0 then
  return reject('NON_EMPTY_GROUP', 'the group has members')
end

-- Returns whether a stored entry is the one that this call stores, with any commit time.
local function is_new_entry(entry, before, after)
  return string.sub(entry, 1, #before) == before and string.sub(entry, -#after) == after
end

for i = REST, #ARGV, 4 do
  local partition = ARGV[i]
  local known_entry = ARGV[i + 1]
  local before = ARGV[i + 2]
  local after = ARGV[i + 3]
  local entry = redis.call('HGET', offsets, partition) or ''
  if entry ~= known_entry and not is_new_entry(entry, before, after) then return {partition, 0} end
end

local is_new_group = (group_type or redis.call('EXISTS', offsets) == 1) and 0 or 1
local time = string.format('%.0f', clock())
for i = REST, #ARGV, 4 do
  local partition = ARGV[i]
  local before = ARGV[i + 2]
  local after = ARGV[i + 3]
  redis.call('HSET', offsets, partition, before .. time .. after)
end
return {'', is_new_group}
