-- change_list: stores an entry of the list of groups or of transactional ids. An empty `value` removes it.
--
-- KEYS     listed changed
-- ARGV     name value
-- RETURNS  done
-- USES     journal

if value ~= '' then
  redis.call('HSET', listed, name, value)
elseif redis.call('HDEL', listed, name) == 0 then
  return 0
end
note_changed(changed, name)
return 1
