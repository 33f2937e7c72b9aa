-- load_security: returns the users, ACLs and quotas.
--
-- `known_position` is the `position` that the caller has read last (lib/journal.lua). If it is the current one, only
-- the position is returned. If the journal has all changes since then, `complete` is 0, and the tables have only the
-- changed fields, with 0 as the value of a removed one. `secret` is empty until the first change.
--
-- KEYS     users acls quotas secret versions journal
-- ARGV     known_position
-- RETURNS  position complete users acls quotas secret
-- USES     journal

local position = read_position(journal, redis.call('HGET', versions, 'security') or '0')
if position == known_position then return {position} end
local stored_secret = redis.call('GET', secret) or ''
local entries = read_changes_between(journal, known_position, position)
if not entries or entries[''] then -- an empty entry stands for a change that was too long for the journal
  return {position, 1, redis.call('HGETALL', users), redis.call('HGETALL', acls), redis.call('HGETALL', quotas),
    stored_secret}
end
local changed = {users = {}, acls = {}, quotas = {}}
for entry in pairs(entries) do
  for name, fields in pairs(cjson.decode(entry)) do
    if changed[name] then -- a later version may have more tables
      for _, field in ipairs(fields) do
        changed[name][field] = true
      end
    end
  end
end
return {position, 0, values_of(users, changed.users), values_of(acls, changed.acls), values_of(quotas, changed.quotas),
  stored_secret}
