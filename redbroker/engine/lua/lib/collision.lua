-- collision: returns an existing topic whose name differs only in '.' and '_', or nil.
--
-- All spellings of the name are looked up, unless it is cheaper to compare it with every topic.
local SPELLINGS_MAX = 4096 -- `unpack` has a limit
local TOPICS_PER_SPELLING = 4 -- so many are compared in the time for one spelling

local function spellings(name, most)
  local found = {''}
  for part in string.gmatch(name, '[^._]*[._]?') do
    local last = string.sub(part, -1)
    if last ~= '.' and last ~= '_' then
      for i = 1, #found do found[i] = found[i] .. part end
    else
      local stem, count = string.sub(part, 1, -2), #found
      if 2 * count > most then return nil end
      for i = 1, count do
        found[count + i] = found[i] .. stem .. '_'
        found[i] = found[i] .. stem .. '.'
      end
    end
  end
  return found
end

local function collision(topics, name)
  if not string.find(name, '[._]') then return nil end
  local names = spellings(name, math.min(SPELLINGS_MAX, redis.call('HLEN', topics) / TOPICS_PER_SPELLING))
  if names then
    for i, known in ipairs(redis.call('HMGET', topics, unpack(names))) do
      if known and names[i] ~= name then return names[i] end
    end
    return nil
  end
  local flat, length = string.gsub(name, '%.', '_'), #name
  for _, other in ipairs(redis.call('HKEYS', topics)) do
    if #other == length and other ~= name and string.gsub(other, '%.', '_') == flat then return other end
  end
  return nil
end
