-- parked_jobs: manages the jobs of a partition that wait for the limit of their function, or of their key.
--
-- A parked job is a returned record with a late due time (lib/share_ranges.lua). So for all other scripts it is an
-- ordinary record in flight, and at that time any member acquires it.
--
-- The sorted set `parked` lets a process wake it earlier (lib/key_lines.lua). An entry only counts for the records
-- that are still returned with exactly its due time.
--
-- The name of a key (shares/key_names.py) can stand in place of a function, and `count` also takes the prefix of such
-- names. `wake` keeps no order for them, unlike advance_lines.lua: it is for removed limits.
--
-- `action` is applied to each of the repeated arguments. It is one of
--
--   park    returns the jobs from offset `number` to `last` that `owner` has locked, for `park_ms`. The attempt does
--           not count. The `result` is their number
--   wake    lets members acquire the oldest `number` jobs at once. While woken jobs wait for a member, it wakes no
--           others: the room in the limit may be for those. The `result` has how much of `number` is used, and the
--           first offset that is still parked, or -1
--   count   the `result` is the number of parked jobs. After some thousand entries, each counts as one job
--   keys    the `result` has the next `number` names of keys with entries, after `name`
--
-- KEYS     state shares held due parked free
-- ARGV     topic_id action owner park_ms:int
-- REST     name number last
-- RETURNS  result...
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges key_lines allow_when_full

local WOKEN = 0 -- the due time of a job that was woken: before all others

local id, local_start, first_offset = unpack(redis.call('HMGET', state, 'id', 'start', 'first'))
if id ~= topic_id then return wrong_topic(id) end
local log_start = tonumber(first_offset or local_start)
local now = clock()
local work_left = 10 * RANGES_MAX -- no client may block the server

local function store_entry(name, first, last, due_ms)
  redis.call('ZADD', parked, 0, build_entry(name, first, last, due_ms))
end

-- Returns a string that is sorted right after the entries of a name, or of all keys with a prefix.
local function build_end(name)
  return name .. (string.sub(name, -1) == '/' and '~' or '!')
end

-- Returns up to `count` entries of a name, the oldest first. With `after`, they are those behind this string.
local function list_entries(name, count, after)
  return redis.call('ZRANGE', parked, '(' .. (after or name), '(' .. build_end(name), 'BYLEX', 'LIMIT', 0, count)
end

-- Returns the parts of the stored ranges from `first` to `last` that have this owner, and this due time, if any.
-- The second result is the number of ranges that were read.
local function find_parts(first, last, wanted_owner, due_ms)
  local first_string = string.format('%.0f', first)
  local stored_ranges = redis.call('ZRANGEBYSCORE', held, '(' .. first_string, string.format('%.0f', last))
  local around = redis.call('ZREVRANGEBYSCORE', held, first_string, '-inf', 'LIMIT', 0, 1)[1]
  if around then table.insert(stored_ranges, 1, around) end
  local parts = {}
  for _, stored_range in ipairs(stored_ranges) do
    local range_first, range_last, _, range_due_ms, range_owner = read_range(stored_range)
    local part = {first = math.max(first, range_first), last = math.min(last, range_last), range = stored_range}
    if part.first <= part.last and range_owner == wanted_owner and range_due_ms == (due_ms or range_due_ms) then
      parts[#parts + 1] = part
    end
  end
  return parts, #stored_ranges
end

-- Returns the parts of an entry that are still parked.
local function find_parked_parts(entry)
  local first, last, due_ms = read_entry(entry)
  work_left = work_left - 1
  if due_ms <= now then return {} end
  local parts, range_count = find_parts(math.max(first, log_start), last, FREE, due_ms)
  work_left = work_left - range_count
  return parts
end

-- Lets members acquire a part from `due_ms` on, with `uncounted` attempts less. The rest of its range stays as it is.
local function free_part(part, due_ms, uncounted)
  local first, last, attempts, old_due_ms, old_owner, is_firm = read_range(part.range)
  local added = {}
  if first < part.first then add_range(added, first, part.first - 1, attempts, old_due_ms, old_owner, is_firm) end
  add_range(added, part.first, part.last, attempts - uncounted, due_ms, FREE)
  if part.last < last then add_range(added, part.last + 1, last, attempts, old_due_ms, old_owner, is_firm) end
  store_ranges(held, due, {part.range}, added)
end

local function park(name, first, last)
  local count = 0
  allow_when_full(shares) -- the jobs of other functions must run, so that they leave Redis
  for _, part in ipairs((find_parts(first, last, owner))) do
    -- Jobs that were parked until their due time have left entries behind.
    local from = '[' .. build_entry_prefix(name, part.first)
    local before = '(' .. build_entry_prefix(name, part.last + 1)
    for _, entry in ipairs(redis.call('ZRANGE', parked, from, before, 'BYLEX', 'LIMIT', 0, RANGES_MAX)) do
      local _, _, due_ms = read_entry(entry)
      if due_ms <= now then redis.call('ZREM', parked, entry) end
    end
    free_part(part, now + park_ms, 1)
    store_entry(name, part.first, part.last, now + park_ms)
    count = count + part.last - part.first + 1
  end
  if count > 0 then redis.call('PEXPIRE', parked, park_ms) end
  return count
end

-- Wakes up to `count` jobs of a function. Returns their number, and the first offset that is still parked, or -1.
local function wake(name, count)
  local woken = 0
  while true do
    local entry = list_entries(name, 1)[1]
    if not entry then return woken, -1 end
    local first, last, due_ms = read_entry(entry)
    if work_left <= 0 then return woken, first end
    local part = find_parked_parts(entry)[1]
    if part and woken == count then return woken, part.first end
    allow_when_full(shares)
    if part then
      part.last = math.min(part.last, part.first + count - woken - 1)
      free_part(part, WOKEN, 0)
      woken = woken + part.last - part.first + 1
      -- This comes before the removal, because an empty key would lose its expiry.
      if part.last < last then store_entry(name, part.last + 1, last, due_ms) end
    end
    redis.call('ZREM', parked, entry)
  end
end

-- Wakes jobs of a key until `count` of them are due. Returns how many are, the first offset that is due or parked, or
-- -1, and whether it has woken any. They are due from now on, so that busy keys hold up no retries and no functions.
local function wake_key(name, count)
  local due_count = 0
  local first_waiting = nil
  local has_woken = false
  local after = nil
  while work_left > 0 and not (first_waiting and due_count == count) do
    local entry = list_entries(name, 1, after)[1]
    if not entry then break end
    after = entry
    local first, last, due_ms = read_entry(entry)
    local parts, range_count = find_parts(math.max(first, log_start), last, FREE, due_ms)
    work_left = work_left - 1 - range_count
    local part = parts[1]
    if part then
      first_waiting = first_waiting or part.first
      part.last = math.min(part.last, part.first + count - due_count - 1)
      due_count = due_count + part.last - part.first + 1
    end
    if not part then
      redis.call('ZREM', parked, entry)
    elseif count > 0 and due_ms > now then
      allow_when_full(shares)
      free_part(part, now, 0)
      store_entry(name, part.first, part.last, now)
      if part.last < last then store_entry(name, part.last + 1, last, due_ms) end
      redis.call('ZREM', parked, entry)
      after = build_entry_prefix(name, part.last + 1)
      has_woken = true
    end
  end
  return due_count, first_waiting or -1, has_woken
end

-- Returns up to `count` names of keys with entries, after `last_name`. That is empty for the first ones.
local function list_keys(last_name, count)
  local names = {}
  local after = string.sub(last_name, 1, 1) == '/' and build_end(last_name) or nil
  while #names < count do
    local entry = list_entries('/', 1, after)[1]
    if not entry then break end
    names[#names + 1] = string.match(entry, '^%S+')
    after = build_end(names[#names])
  end
  return names
end

-- Returns whether an entry is sorted before a string. Lua's own `<` would depend on the locale of the server.
local function is_before(entry, bound)
  for i = 1, #bound do
    local difference = (string.byte(entry, i) or -1) - string.byte(bound, i)
    if difference ~= 0 then return difference < 0 end
  end
  return false
end

-- Counts the entries before a string, by bisection. The ACL of an existing Redis user may not allow ZLEXCOUNT.
local function count_entries_before(bound)
  local low = 0
  local high = redis.call('ZCARD', parked)
  while low < high do
    local middle = math.floor((low + high) / 2)
    if is_before(redis.call('ZRANGE', parked, middle, middle)[1], bound) then
      low = middle + 1
    else
      high = middle
    end
  end
  return low
end

local function count_parked(name)
  local count = count_entries_before(build_end(name)) - count_entries_before(name .. ' ')
  for _, entry in ipairs(list_entries(name, 5 * RANGES_MAX)) do
    count = count - 1 -- its exact number of jobs follows
    for _, part in ipairs(find_parked_parts(entry)) do
      count = count + part.last - part.first + 1
    end
    if work_left <= 0 then break end
  end
  return count
end

local has_woken_before = action == 'wake' and redis.call('ZCOUNT', due, WOKEN, WOKEN) > 0
local has_woken = false
local reply = {}
for i = REST, #ARGV, 3 do
  local name = ARGV[i]
  local number = tonumber(ARGV[i + 1])
  if action == 'park' then
    reply[#reply + 1] = park(name, number, tonumber(ARGV[i + 2]))
  elseif action == 'keys' then
    reply[#reply + 1] = list_keys(name, number)
  elseif action == 'wake' and string.sub(name, 1, 1) == '/' then
    local due_count, first_waiting, has_woken_key = wake_key(name, number)
    has_woken = has_woken or has_woken_key
    reply[#reply + 1] = {due_count, first_waiting}
  elseif action == 'wake' then
    local woken, first_parked = wake(name, has_woken_before and 0 or number)
    has_woken = has_woken or woken > 0
    if has_woken_before and first_parked >= 0 then woken = number end
    reply[#reply + 1] = {woken, first_parked}
  else
    reply[#reply + 1] = count_parked(name)
  end
end
if has_woken then announce_free(free) end
return reply
