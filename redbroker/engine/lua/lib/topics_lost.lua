-- topics_lost: returns whether Redis has lost the list of topics (evicted or deleted).
--
-- Redis deletes an empty hash, so a missing list can also mean that there are no topics. While topics exist, the
-- field `listed` of `versions` therefore equals the field `topics`.
--
-- USES     reject
local function are_topics_lost(topics, versions)
  local version, listed_version = unpack(redis.call('HMGET', versions, 'topics', 'listed'))
  return version and version == listed_version and redis.call('EXISTS', topics) == 0
end

-- Returns the error for a lost list of topics. It names the key `versions`, which an operator can delete.
local function reject_lost(versions)
  return reject('KAFKA_STORAGE_ERROR', 'Redis has lost the list of topics (evicted or deleted); in a Redis Cluster, '
    .. 'first run `redbroker doctor`, because another master may have it; fix: restore a backup, '
    .. "or begin without topics: redis-cli DEL '" .. versions .. "'")
end
