-- journal: the latest changes of topics, so that a process reads only what has changed.
--
-- An entry is "<version> <version before> <time> <topic>", scored by its version. A change of configs has no topic.
-- Users, ACLs and quotas have a journal of their own, of the kind `security`; see change_security.lua.
-- After a failover, the same version can mean another change. The time, in microseconds, distinguishes them.
--
-- Older workers, a recovery and a new level write no entry. Then the entries do not form a chain, and processes read
-- everything.
--
-- USES     publish_change
local ENTRIES_MAX = 1000

local function publish_in_journal(journal, versions, changes, topic, kind)
  kind = kind or 'topics'
  local before = redis.call('HGET', versions, kind) or '0'
  local version, time = publish_change(versions, changes, kind), redis.call('TIME')
  redis.call('ZADD', journal, version, string.format('%s %s %s.%s %s', version, before, time[1], time[2], topic))
  redis.call('ZREMRANGEBYRANK', journal, 0, -ENTRIES_MAX - 1)
  return version
end

-- The entry of a version, or only the version if it has none.
local function position_of(journal, version)
  return redis.call('ZRANGEBYSCORE', journal, version, version)[1] or version
end

-- The set of topics that have changed between two positions, or nil if the journal does not have all changes.
local function changed_between(journal, first, last)
  if first == last then return {} end
  local version = string.match(first, '^(%d+) ')
  local entries = version and redis.call('ZRANGEBYSCORE', journal, version, '+inf') or {}
  if entries[1] ~= first or entries[#entries] ~= last then return nil end
  local changed = {}
  for i = 2, #entries do
    local after, before, topic = string.match(entries[i], '^(%d+) (%d+) %S+ (.*)$')
    if before ~= version then return nil end
    version, changed[topic] = after, true
  end
  return changed
end
