-- raise_level: stores that the data need at least this level, and the first version that has it.
--
-- It also writes if nothing changes: WAIT would otherwise count replicas that do not have the level.
--
-- KEYS     needs versions changes
-- ARGV     level:int version
-- RETURNS  raised
-- USES     publish_change

local requirement = redis.call('GET', needs)
if requirement and (tonumber(string.match(requirement, '^%d+')) or math.huge) >= level then
  redis.call('SET', needs, requirement)
  return 0
end
redis.call('SET', needs, string.format('%d %s', level, version))
publish_change(versions, changes, 'topics') -- so that running processes notice it
return 1
