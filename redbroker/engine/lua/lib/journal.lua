-- journal: the latest changes of a hash, so that a process reads only what has changed (metadata/follower.py).
--
-- A journal is a sorted set, in one of two forms.
--
-- Topics have a chain, and so have users, ACLs and quotas (the kind `security`; see change_security.lua). An entry is
-- "<version> <version before> <time> <topic>", scored by its version. A change of configs has no topic. After a
-- failover, the same version can mean another change. The time, in microseconds, distinguishes them. Older workers, a
-- recovery and a new level write no entry. Then the entries do not form a chain, and processes read everything.
--
-- The lists of groups and of transactional ids change more often, so they note each name once. Its score is the server
-- time in ms, but always greater than the score before. This form does not show all gaps, see metadata/list_copy.py.
--
-- USES     clock publish_change
local ENTRIES_MAX = 1000

local function add_entry(journal, score, entry)
  redis.call('ZADD', journal, score, entry)
  redis.call('ZREMRANGEBYRANK', journal, 0, -ENTRIES_MAX - 1)
end

-- A set of fields with their values, as HGETALL returns them. The value of a removed field is 0.
local function values_of(hash, fields)
  local found = {}
  for field in pairs(fields) do
    found[#found + 1] = field
    found[#found + 1] = redis.call('HGET', hash, field) or 0
  end
  return found
end

-- Chains

local function publish_in_journal(journal, versions, changes, topic, kind)
  kind = kind or 'topics'
  local before = redis.call('HGET', versions, kind) or '0'
  local version, time = publish_change(versions, changes, kind), redis.call('TIME')
  add_entry(journal, version, string.format('%s %s %s.%s %s', version, before, time[1], time[2], topic))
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

-- Notes

local function newest_note(journal) return tonumber(redis.call('ZREVRANGE', journal, 0, 0, 'WITHSCORES')[2] or 0) end

local function note_changed(journal, name)
  add_entry(journal, string.format('%.0f', math.max(clock(), newest_note(journal) + 1)), name)
end

-- The set of names that have changed between two scores, or nil if the journal does not have all changes.
local function noted_between(journal, first, last)
  if first == last then return {} end
  if not first or first > last then return nil end
  local oldest_if_full = redis.call('ZRANGE', journal, -ENTRIES_MAX, -ENTRIES_MAX, 'WITHSCORES')[2]
  if first < tonumber(oldest_if_full or 0) then return nil end
  local changed = {}
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', journal, string.format('(%.0f', first), '+inf')) do
    changed[name] = true
  end
  return changed
end
