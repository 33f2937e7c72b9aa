-- publish_change: stores and publishes a new version of `topics` or `workers`, and returns it.
--
-- A version is the server time in ms, but always greater than the version before. So it also orders topics with the
-- same name. A caller that has the current version does not read the data again.
--
-- USES     clock
local function publish_change(versions, changes, kind)
  local previous_version, listed_version = unpack(redis.call('HMGET', versions, kind, 'listed'))
  local version = string.format('%.0f', math.max(clock(), tonumber(previous_version or 0) + 1))
  redis.call('HSET', versions, kind, version)
  if previous_version and previous_version == listed_version then
    redis.call('HSET', versions, 'listed', version) -- see topics_lost.lua
  end
  redis.call('SPUBLISH', changes, kind)
  return version
end
