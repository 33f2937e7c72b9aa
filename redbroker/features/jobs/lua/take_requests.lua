-- take_requests: gives up to `count` requests to one process, and drops those whose time is over.
--
-- The oldest request comes first, unless it has less than `hurry_ms` left. Then the newest of its priority do: see
-- app/replying/replier.py. A request that is dropped raises `hurry_ms` to its time limit, and keeps an empty body.
--
-- `number` grows with each call of the process, unless that is repeated. A repeated call gets the same requests.
--
-- `awaited` are tickets, one after another. These requests are taken besides the `count`, if they wait.
--
-- The further arguments put back requests that a limit has refused. Of those with one `limit_name`, a call gets
-- only one, and none if the name is among `full`, each between spaces. So they do not hold up other requests.
--
-- KEYS     line bodies deadlines limit_names last_call
-- ARGV     number count:int hurry_ms:int awaited full held:int
-- REST     ticket limit_name
-- RETURNS  now_ms waiting_count dropped_count hurry_ms tickets_and_bodies
-- USES     clock allow_when_full request_tickets

local BYTES_MAX = 1048576
local SEEN_MORE = 50 -- so many requests more than `count` are looked at
local SEEN_MORE_WITH_LIMITS = 1000

local now = clock()
local result = {}
local taken = {}
local dropped_count = 0
local taken_bytes = 0

local function add_to_result(ticket, body)
  if not body or body == '' then return end -- its caller has given up
  result[#result + 1] = ticket
  result[#result + 1] = body
  taken_bytes = taken_bytes + #body
end

local function put_back()
  allow_when_full(bodies)
  for index = REST, #ARGV, 2 do
    local ticket = ARGV[index]
    if redis.call('HEXISTS', bodies, ticket) == 1 then
      redis.call('ZADD', line, position_of(ticket), ticket)
      redis.call('HSET', limit_names, ticket, ARGV[index + 1])
      keep_queue_for(line, bodies, deadlines, limit_names, 1, held, true)
    end
  end
  redis.call('SPUBLISH', line, 'back') -- other processes may have found the line empty
end

local function drop(ticket)
  dropped_count = dropped_count + 1
  hurry_ms = math.max(hurry_ms, deadline_of(ticket) - string.sub(ticket, 2, 14))
  allow_when_full(bodies)
  redis.call('ZREM', line, ticket)
  if redis.call('HEXISTS', bodies, ticket) == 1 then redis.call('HSET', bodies, ticket, '') end
end

-- Drops the expired ones of the oldest requests, and returns the others.
local function read_oldest(seen_count)
  local tickets = {}
  for _, ticket in ipairs(redis.call('ZRANGE', line, '0', string.format('%d', seen_count - 1))) do
    if deadline_of(ticket) > now then tickets[#tickets + 1] = ticket else drop(ticket) end
  end
  return tickets
end

local function read_newest(priority, seen_count)
  local last_position = priority .. '9999999999999'
  local first_position = priority .. '0000000000000'
  local limit = string.format('%d', seen_count)
  return redis.call('ZREVRANGEBYSCORE', line, last_position, first_position, 'LIMIT', '0', limit)
end

local has_limits = false
local is_seen = {}
local is_name_taken = {}

-- Takes a request that waits, unless its time is over or a limit holds it back. Returns whether it has.
local function take(ticket)
  if is_seen[ticket] or deadline_of(ticket) <= now or taken_bytes >= BYTES_MAX then return false end
  is_seen[ticket] = true
  local name = has_limits and redis.call('HGET', limit_names, ticket)
  if name then
    if is_name_taken[name] or string.find(full, ' ' .. name .. ' ', 1, true) then return false end
    is_name_taken[name] = true
  end
  local body = redis.call('HGET', bodies, ticket)
  if body == '' then
    drop(ticket)
    return false
  end
  taken[#taken + 1] = ticket
  add_to_result(ticket, body)
  return true
end

local function take_in_order()
  local seen_count = count + (has_limits and SEEN_MORE_WITH_LIMITS or SEEN_MORE)
  local hurried_priority = nil
  for _, oldest in ipairs(read_oldest(seen_count)) do
    local priority = string.sub(oldest, 1, 1)
    if count > 0 and deadline_of(oldest) - now <= hurry_ms and priority ~= hurried_priority then
      hurried_priority = priority
      for _, newest in ipairs(read_newest(priority, seen_count)) do
        if count > 0 and take(newest) then count = count - 1 end
      end
    end
    if count == 0 then return end
    if take(oldest) then count = count - 1 end
  end
end

local function remember_call()
  local last_deadline = now
  for _, ticket in ipairs(taken) do last_deadline = math.max(last_deadline, deadline_of(ticket)) end
  for index = REST, #ARGV, 2 do last_deadline = math.max(last_deadline, deadline_of(ARGV[index])) end
  redis.call('HSET', last_call, 'call', number .. ' ' .. table.concat(taken))
  keep_for(last_call, last_deadline - now + KEPT_MS, held)
end

local last_number, last_taken = string.match(redis.call('HGET', last_call, 'call') or '0', '^(%d+) ?(.*)$')
if number == last_number then
  for _, ticket in ipairs(split_tickets(last_taken)) do add_to_result(ticket, redis.call('HGET', bodies, ticket)) end
elseif number + 0 > last_number + 0 then
  local has_returns = #ARGV >= REST
  if has_returns then put_back() end
  has_limits = redis.call('EXISTS', limit_names) == 1
  for _, ticket in ipairs(split_tickets(awaited)) do
    if redis.call('ZSCORE', line, ticket) then take(ticket) end
  end
  take_in_order()
  if #taken > 0 then redis.call('ZREM', line, unpack(taken)) end
  if #taken > 0 or has_returns then remember_call() end
end
return {now, redis.call('ZCARD', line), dropped_count, hurry_ms, result}
