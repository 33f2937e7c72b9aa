-- collision: returns an existing topic whose name differs only in '.' and '_', or nil.
--
-- All spellings of the name are looked up, unless it is cheaper to compare it with every topic.
local SPELLINGS_MAX = 4096 -- `unpack` has a limit
local TOPICS_PER_SPELLING = 4 -- so many topics can be compared in the time that one spelling takes

-- Returns all spellings of a name, with '.' or '_' at each separator. Returns nil if there are more than `count_max`.
local function list_spellings(name, count_max)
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

-- Returns the name of another topic that differs from `name` only in '.' and '_', or nil.
local function find_collision(topics, name)
  if not string.find(name, '[._]') then return nil end
  local spellings = list_spellings(name, math.min(SPELLINGS_MAX, redis.call('HLEN', topics) / TOPICS_PER_SPELLING))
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
