-- load_group: returns the value of a group, or an empty string if the caller knows this version.
--
-- `offsets_only` is 1 if the group has no value but has committed or pending offsets.
--
-- If `head` exists without a value, Redis has evicted the value. Then the group begins again: its members join again,
-- and its offsets stay.
--
-- The value may still be stored as a string under `earlier_state`. A hash there is that of a partition.
--
-- KEYS     state head offsets pending_offsets
-- OPTIONAL earlier_state
-- ARGV     known_version
-- RETURNS  version now offsets_only value
-- USES     clock

local version = redis.call('HGET', head, 'version')
if version and version == known_version then return {version, clock(), 0, ''} end
local value = version and redis.call('GET', state)
if version and not value and earlier_state and type(redis.pcall('GET', earlier_state)) == 'string' then
  redis.call('RENAME', earlier_state, state)
  value = redis.call('GET', state)
end
if value then return {version, clock(), 0, value} end
if version then redis.call('UNLINK', head) end
return {'0', clock(), math.min(1, redis.call('EXISTS', offsets, pending_offsets)), ''}
