-- delete_offsets: deletes committed offsets if the version of the group is still `known_version`.
--
-- If `entry` is not empty, the offset is deleted only if `entry` is still stored: a newer commit is kept.
--
-- `deleted` is -1 if the group has changed.
--
-- KEYS     head offsets
-- ARGV     known_version
-- REST     partition entry
-- RETURNS  deleted

if (redis.call('HGET', head, 'version') or '0') ~= known_version then return -1 end
local deleted = 0
for i = REST, #ARGV, 2 do
  local partition = ARGV[i]
  local entry = ARGV[i + 1]
  if entry == '' or redis.call('HGET', offsets, partition) == entry then
    deleted = deleted + redis.call('HDEL', offsets, partition)
  end
end
return deleted
