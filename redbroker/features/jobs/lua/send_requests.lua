-- send_requests: adds the `new` requests of a caller to the line, and removes its `ended` ones.
--
-- `number` grows with each call of the caller, unless that is repeated. So no request is added twice, also after it
-- has run. `new`, `ended` and `late` are tickets, one after another. REST has a body for each new one.
--
-- It also removes the requests of callers that have died, so no other task has to.
--
-- A `late` request has timed out. Its stage is 'taken', or 'unknown' if Redis has lost it, or else 'waiting'. Then it
-- gets an empty body, so that it never starts. It stays in line: the process that drops it learns of the overload.
--
-- KEYS     line bodies deadlines limit_names replies last_call
-- ARGV     number new ended late held:int
-- REST     body
-- RETURNS  now_ms stage...
-- USES     clock allow_when_full request_tickets

local SWEPT_MAX = '200'
local now = clock()

local function remove(tickets)
  if #tickets == 0 then return end
  redis.call('HDEL', bodies, unpack(tickets))
  redis.call('HDEL', limit_names, unpack(tickets))
  redis.call('ZREM', line, unpack(tickets))
  redis.call('ZREM', deadlines, unpack(tickets))
end

local function add(tickets)
  local fields, positions, ends = {}, {}, {}
  local last_deadline = now
  for index, ticket in ipairs(tickets) do
    fields[2 * index - 1], fields[2 * index] = ticket, ARGV[REST + index - 1]
    positions[2 * index - 1], positions[2 * index] = position_of(ticket), ticket
    ends[2 * index - 1], ends[2 * index] = string.sub(ticket, -13), ticket
    last_deadline = math.max(last_deadline, deadline_of(ticket))
  end
  local keep_ms = last_deadline - now + KEPT_MS
  redis.call('HSET', last_call, 'call', number)
  keep_for(last_call, keep_ms, held)
  redis.call('HSET', bodies, unpack(fields))
  redis.call('ZADD', line, unpack(positions))
  redis.call('ZADD', deadlines, unpack(ends))
  keep_queue_for(line, bodies, deadlines, limit_names, keep_ms, held)
  redis.call('SPUBLISH', line, 'new')
end

local function time_out(ticket)
  local body = redis.call('HGET', bodies, ticket)
  if not body then return 'unknown' end
  if body == '' then return 'waiting' end
  if not redis.call('ZSCORE', line, ticket) then return 'taken' end
  allow_when_full(bodies)
  redis.call('HSET', bodies, ticket, '')
  return 'waiting'
end

local last_number = string.match(redis.call('HGET', last_call, 'call') or '0', '^%d+') + 0
if new ~= '' and number + 0 > last_number then add(split_tickets(new)) end
if ended ~= '' or late ~= '' or last_number == 0 then -- most calls are spared this
  remove(redis.call('ZRANGEBYSCORE', deadlines, '0', string.format('%d', now - KEPT_MS), 'LIMIT', '0', SWEPT_MAX))
end
if ended ~= '' then
  local tickets = split_tickets(ended)
  remove(tickets)
  redis.call('HDEL', replies, unpack(tickets))
end
local result = {now}
for index, ticket in ipairs(split_tickets(late)) do
  result[index + 1] = time_out(ticket)
end
return result
