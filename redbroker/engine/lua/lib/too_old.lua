-- too_old: returns an error if the data need a higher level than the caller has, see metadata/level.py.
--
-- After this error, the storage of the caller refuses all commands.
local function too_old(needs, level)
  local needed = redis.call('GET', needs)
  if not needed or (tonumber(string.match(needed, '^%d+')) or math.huge) <= level then return nil end
  local release = string.match(needed, '^%d+ (%S+)')
  return redis.error_reply('TOO_OLD The stored data need '
    .. (release and 'RedBroker ' .. release .. ' or later' or 'a later version of RedBroker')
    .. ', because a feature of it is in use; fix: update this process')
end
