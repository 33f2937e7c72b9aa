-- change_security: sets and removes users, ACLs and quotas, all or none.
--
-- `changes_json` is a JSON object: table -> object of field -> value, or null to remove the field. The first change
-- stores `new_secret`.
--
-- If a command makes the change, `author` is its user. Then `unlogged` gets a JSON array for each field that has really
-- changed, for the audit log of a worker: author, table, field, the value, or null if the field was removed, and the
-- time in ms. Values of users are secret, so they are replaced by ''. If there are too many, the last array has only
-- author, the number of the others, and the time. For requests of clients, `author` is empty: the worker has logged
-- them.
--
-- The journal gets a JSON object: table -> its changed fields. It gets an empty string if that would be too long.
--
-- KEYS     users acls quotas secret versions changes unlogged journal
-- ARGV     changes_json new_secret entries_max:int author logged_max:int unlogged_max:int
-- RETURNS  version
-- ERRORS   POLICY_VIOLATION
-- USES     clock journal reject allow_when_full

local ENTRY_BYTES_MAX = 2048

allow_when_full(users) -- a quota, or a user without permissions, can stop the client that fills Redis
local tables = {users = users, acls = acls, quotas = quotas}
local requested_changes = cjson.decode(changes_json)

-- Check all tables before the first change.
for name, fields in pairs(requested_changes) do
  local size = redis.call('HLEN', tables[name])
  for field, value in pairs(fields) do
    if value ~= cjson.null and redis.call('HEXISTS', tables[name], field) == 0 then
      size = size + 1
    end
  end
  if size > entries_max then
    return reject('POLICY_VIOLATION', string.format('There can be at most %d entries of %s.', entries_max, name))
  end
end

local changed_count = 0
local now = string.format('%.0f', clock())
local fields_by_table = {}
for name, fields in pairs(requested_changes) do
  fields_by_table[name] = {}
  for field, value in pairs(fields) do
    table.insert(fields_by_table[name], field)
    local old_value = redis.call('HGET', tables[name], field) or cjson.null
    if value == cjson.null then
      redis.call('HDEL', tables[name], field)
    else
      redis.call('HSET', tables[name], field, value)
    end
    if author ~= '' and value ~= old_value then
      changed_count = changed_count + 1
      if name == 'users' and value ~= cjson.null then value = '' end
      if changed_count <= logged_max then
        redis.call('RPUSH', unlogged, cjson.encode({author, name, field, value, now}))
      end
    end
  end
end
if changed_count > logged_max then
  redis.call('RPUSH', unlogged, cjson.encode({author, changed_count - logged_max, now}))
end
if changed_count > 0 then redis.call('LTRIM', unlogged, -unlogged_max, -1) end
redis.call('SET', secret, new_secret, 'NX')

local journal_entry = cjson.encode(fields_by_table)
if #journal_entry > ENTRY_BYTES_MAX then journal_entry = '' end
return publish_in_journal(journal, versions, changes, journal_entry, 'security')
