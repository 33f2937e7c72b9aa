-- journal: the latest changes of a hash, so that a process reads only what has changed (metadata/follower.py).
--
-- A journal is a sorted set, in one of two forms.
--
-- Topics have a chain, and so have users, ACLs and quotas (the kind `security`; see change_security.lua). An entry is
-- "<version> <version before> <time> <topic>", scored by its version. A change of configs has no topic. After a
-- failover, the same version can mean another change. The time, in microseconds, distinguishes them. A recovery and
-- a new level write no entry. Then the entries do not form a chain, and processes read everything.
--
-- The lists of groups and of transactional ids change more often, so they note each name once. Its score is the server
-- time in ms, but always greater than the score before. This form does not show all gaps, see metadata/list_copy.py.
--
-- USES     clock publish_change
local ENTRIES_MAX = 1000

-- Adds an entry to a journal, and removes the oldest ones beyond ENTRIES_MAX.
local function add_entry(journal, score, entry)
  redis.call('ZADD', journal, score, entry)
  redis.call('ZREMRANGEBYRANK', journal, 0, -ENTRIES_MAX - 1)
end

-- Returns each field of the set `fields`, followed by its value, as HGETALL does. The value of a removed field is 0.
local function values_of(hash, fields)
  local fields_and_values = {}
  for field in pairs(fields) do
    fields_and_values[#fields_and_values + 1] = field
    fields_and_values[#fields_and_values + 1] = redis.call('HGET', hash, field) or 0
  end
  return fields_and_values
end

-- Chains

-- Stores and publishes a new version of `kind`, adds its entry to the journal, and returns the version. `subject` is
-- what has changed, such as the name of a topic.
local function publish_in_journal(journal, versions, changes, subject, kind)
  kind = kind or 'topics'
  local previous_version = redis.call('HGET', versions, kind) or '0'
  local version = publish_change(versions, changes, kind)
  local time = redis.call('TIME')
  add_entry(journal, version, string.format('%s %s %s.%s %s', version, previous_version, time[1], time[2], subject))
  return version
end

-- Returns the position of a version in the journal: its entry, or only the version if it has none.
local function read_position(journal, version)
  return redis.call('ZRANGEBYSCORE', journal, version, version)[1] or version
end

-- Returns the set of subjects that have changed between two positions, or nil if the journal does not have all changes.
local function read_changes_between(journal, first_position, last_position)
  if first_position == last_position then return {} end
  local version = string.match(first_position, '^(%d+) ')
  local entries = version and redis.call('ZRANGEBYSCORE', journal, version, '+inf') or {}
  if entries[1] ~= first_position or entries[#entries] ~= last_position then return nil end
  local changed = {}
  for i = 2, #entries do
    local entry_version, previous_version, subject = string.match(entries[i], '^(%d+) (%d+) %S+ (.*)$')
    if previous_version ~= version then return nil end -- the chain has a gap
    version = entry_version
    changed[subject] = true
  end
  return changed
end

-- Notes

-- Returns the greatest score in a journal, or 0 if it is empty.
local function read_newest_score(journal)
  return tonumber(redis.call('ZREVRANGE', journal, 0, 0, 'WITHSCORES')[2] or 0)
end

-- Notes that a name has changed, with a score that is greater than all others.
local function note_changed(journal, name)
  local score = math.max(clock(), read_newest_score(journal) + 1)
  add_entry(journal, string.format('%.0f', score), name)
end

-- Returns the set of names that have changed between two scores, or nil if the journal does not have all changes.
local function read_notes_between(journal, first_score, last_score)
  if first_score == last_score then return {} end
  if not first_score or first_score > last_score then return nil end
  local oldest_if_full = redis.call('ZRANGE', journal, -ENTRIES_MAX, -ENTRIES_MAX, 'WITHSCORES')[2]
  if first_score < tonumber(oldest_if_full or 0) then return nil end
  local changed = {}
  for _, name in ipairs(redis.call('ZRANGEBYSCORE', journal, string.format('(%.0f', first_score), '+inf')) do
    changed[name] = true
  end
  return changed
end
