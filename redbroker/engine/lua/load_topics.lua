-- load_topics: returns topics, configs of brokers and groups, and topics whose logs are not deleted yet.
--
-- `known_position` is the `position` that the caller has read last (lib/journal.lua). If the journal has all changes
-- since then, `complete` is 0. `topics` then has those that have changed and each `name`, with 0 as the value if one
-- does not exist. The configs are left out unless they have changed.
--
-- If there is nothing to return, only the position is returned. With `check_lost`, a lost list of topics is an error
-- also then.
--
-- If processes that know of tiered topics find Redis empty, they set the field `lost_until`. Until that time, new
-- processes must not begin there.
--
-- `level` is the highest level of data that the caller can open, see metadata/level.py.
--
-- KEYS     topics configs group_configs deleted versions needs journal
-- ARGV     known_position check_lost:int level:int
-- REST     name
-- RETURNS  position complete topics deleted configs group_configs
-- ERRORS   KAFKA_STORAGE_ERROR
-- USES     clock reject too_old topics_lost journal

local refusal = check_data_level(needs, level)
if refusal then return refusal end
local version = redis.call('HGET', versions, 'topics') or '0'
if version == '0' and known_position == '' and tonumber(redis.call('HGET', versions, 'lost_until') or 0) > clock() then
  return reject('KAFKA_STORAGE_ERROR', 'Redis has lost its data, or has a wrong folder: then correct that, and all '
    .. 'processes continue. The bucket has the older records; fix: redbroker tier '
    .. 'recover. To begin without them, restart all workers and apps')
end
local position = read_position(journal, version)
local is_unchanged = position == known_position and #ARGV < REST
if (not is_unchanged or check_lost == 1) and are_topics_lost(topics, versions) then
  return reject_lost(versions)
end
if is_unchanged then return {position} end

-- This is nil if the journal does not have all changes. The empty name stands for a change of configs.
local changed = read_changes_between(journal, known_position, position)
local with_configs = not changed or changed['']
if changed then
  for i = REST, #ARGV do
    changed[ARGV[i]] = true
  end
  changed[''] = nil
end
local changed_topics = changed and values_of(topics, changed)
local unfinished_deletions = redis.call('HGETALL', deleted)
if not with_configs then return {position, 0, changed_topics, unfinished_deletions} end
local complete = changed and 0 or 1
return {position, complete, changed_topics or redis.call('HGETALL', topics), unfinished_deletions,
  redis.call('HGETALL', configs), redis.call('HGETALL', group_configs)}
