-- store_group_summary: adds a group to the list of groups, or updates its entry.
--
-- With `only` = "unlisted", a listed group is not changed. With "listed", a group that is not listed is not added: it
-- may have been deleted after the caller read it.
--
-- KEYS     groups changed
-- ARGV     name summary only groups_max:int
-- RETURNS  stored
-- ERRORS   POLICY_VIOLATION
-- USES     reject journal

local is_listed = redis.call('HEXISTS', groups, name) == 1
if is_listed and only == 'unlisted' then return 0 end
if not is_listed and only == 'listed' then return 0 end
if not is_listed and redis.call('HLEN', groups) >= groups_max then
  return reject('POLICY_VIOLATION', 'groups_max (' .. groups_max .. ') groups exist already')
end
redis.call('HSET', groups, name, summary)
note_changed(changed, name)
return 1
