-- too_old: returns an error if the data need a higher level than the caller has, see metadata/level.py.
--
-- After this error, the storage of the caller refuses all commands.
local function check_data_level(needs, level)
  local requirement = redis.call('GET', needs) -- "<level> <release>"
  if not requirement then return nil end
  local needed_level = tonumber(string.match(requirement, '^%d+')) or math.huge
  if needed_level <= level then return nil end
  local release = string.match(requirement, '^%d+ (%S+)')
  local needed_release = release and 'RedBroker ' .. release .. ' or later' or 'a later version of RedBroker'
  return redis.error_reply('TOO_OLD The stored data need ' .. needed_release
    .. ', because a feature of it is in use; fix: update this process')
end
