-- create_topic: creates a topic.
--
-- If the call is sent twice, the second one returns the same result. It also writes: WAIT would otherwise count
-- replicas that do not have the topic.
--
-- As in Kafka, a name that differs from an existing one only in '.' and '_' is rejected: metric names would collide.
--
-- KEYS     topics versions changes journal
-- OPTIONAL unlogged
-- ARGV     name topic_id partitions configs topics_max:int
-- REST     others_max note
-- RETURNS  version created_ms
-- ERRORS   TOPIC_ALREADY_EXISTS INVALID_TOPIC_EXCEPTION POLICY_VIOLATION KAFKA_STORAGE_ERROR
-- USES     reject journal topics_lost keep_note

local SPELLINGS_MAX = 4096 -- `unpack` has a limit
local TOPICS_PER_SPELLING = 4 -- so many topics can be compared in the time that one spelling takes

-- Returns all spellings of `name`, with '.' or '_' at each separator. Returns nil if there are more than `count_max`.
local function list_spellings(count_max)
  local spellings = {''}
  for part in string.gmatch(name, '[^._]*[._]?') do
    local last_character = string.sub(part, -1)
    if last_character ~= '.' and last_character ~= '_' then
      for i = 1, #spellings do
        spellings[i] = spellings[i] .. part
      end
    else
      local stem = string.sub(part, 1, -2)
      local count = #spellings
      if 2 * count > count_max then return nil end
      for i = 1, count do
        spellings[count + i] = spellings[i] .. stem .. '_'
        spellings[i] = spellings[i] .. stem .. '.'
      end
    end
  end
  return spellings
end

-- Returns the name of another topic that differs from `name` only in '.' and '_', or nil. All spellings of the name
-- are looked up, unless it is cheaper to compare it with every topic.
local function find_collision()
  if not string.find(name, '[._]') then return nil end
  local spellings = list_spellings(math.min(SPELLINGS_MAX, redis.call('HLEN', topics) / TOPICS_PER_SPELLING))
  if spellings then
    for i, stored_topic in ipairs(redis.call('HMGET', topics, unpack(spellings))) do
      if stored_topic and spellings[i] ~= name then return spellings[i] end
    end
    return nil
  end
  local normalized_name = string.gsub(name, '%.', '_')
  local length = #name
  for _, other_name in ipairs(redis.call('HKEYS', topics)) do
    if #other_name == length and other_name ~= name and string.gsub(other_name, '%.', '_') == normalized_name then
      return other_name
    end
  end
  return nil
end

local stored_topic = redis.call('HGET', topics, name)
if stored_topic then
  local topic = cjson.decode(stored_topic)
  if topic.id ~= topic_id then
    return reject('TOPIC_ALREADY_EXISTS', 'topic ' .. name .. ' already exists')
  end
  redis.call('HSET', topics, name, stored_topic)
  return {redis.call('HGET', versions, 'topics'), string.format('%.0f', topic.created_ms)}
end
if are_topics_lost(topics, versions) then return reject_lost(versions) end
if redis.call('HLEN', topics) >= topics_max then
  return reject('POLICY_VIOLATION', 'topics_max (' .. topics_max .. ') topics exist already')
end
local colliding_name = find_collision()
if colliding_name then
  return reject('INVALID_TOPIC_EXCEPTION', 'topic ' .. name .. ' collides with existing topic ' .. colliding_name)
end

local version = publish_in_journal(journal, versions, changes, name)
redis.call('HSET', topics, name,
  '{"id":"' .. topic_id .. '","partitions":' .. partitions .. ',"configs":' .. configs
    .. ',"created_ms":' .. version .. '}')
redis.call('HSET', versions, 'listed', version)
if unlogged then keep_note(unlogged, changes, ARGV[REST], ARGV[REST + 1]) end
return {version, version}
