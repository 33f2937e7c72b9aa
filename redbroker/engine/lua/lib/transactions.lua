-- transactions: the transactions that have written to a partition, or committed offsets of a group.
--
-- The last transaction of each producer is stored:
--
--   <producer id>  ->  "<number> <time, s> <open or ended> <transactional id>"
--
-- The numbers of a producer grow. So a batch or a marker that arrives late never touches a later transaction.
--
-- USES     reject producers
local EXPIRATION_S, PRODUCERS_MAX = 86400, 10000 -- for groups; partitions have settings

-- Returns the state of a transaction here: 'new', 'open' or 'ended'. If an older one is open, returns nil and an error.
local function find_transaction(transactions, producer, number)
  local last, state = string.match(redis.call('HGET', transactions, producer) or '', '^(%d+) %d+ (%a+)')
  last = tonumber(last or 0)
  if last > number then return 'ended' end
  if last == number then return state end
  if state ~= 'open' then return 'new' end
  return nil, reject('CONCURRENT_TRANSACTIONS', 'an older transaction of this producer has no marker')
end

-- Returns whether the call of swap_transaction.lua with this token has stored an outcome, and nothing has replaced it
-- since.
local function is_decided(outcome, token) return redis.call('HGET', outcome, 'token') == token end

-- Stores the number and the state ('open' or 'ended') of a producer's last transaction. `name` is the transactional id.
-- For a new producer, it first removes some expired ones.
local function store_transaction(transactions, producer, number, state, name, expiration_s, producers_max)
  local now = redis.call('TIME')[1]
  if redis.call('HEXISTS', transactions, producer) == 0 then
    expire_producers(transactions, tonumber(now), expiration_s, producers_max)
  end
  -- In string.format, %s ends at the first NUL of the name.
  redis.call('HSET', transactions, producer, string.format('%.0f %s %s ', number, now, state) .. name)
end

-- Closes a transaction whose marker was appended at the offset `marker`. Updates the last stable offset, and the list
-- of aborted transactions. Returns the last stable offset.
local function close_transaction(state, open, aborted, producer, commits, marker)
  local first = redis.call('ZSCORE', open, producer)
  redis.call('ZREM', open, producer)
  local oldest = redis.call('ZRANGE', open, 0, 0, 'WITHSCORES')[2]
  if oldest then redis.call('HSET', state, 'stable', oldest) else redis.call('HDEL', state, 'stable') end
  local stable = oldest or string.format('%.0f', marker + 1)
  if not commits then
    redis.call('ZADD', aborted, marker, first .. ' ' .. producer .. ' ' .. stable)
    redis.call('HSET', state, 'aborted', string.format('%.0f', marker))
  end
  return stable
end

-- Returns the commit time of a stored or a pending offset.
local function parse_commit_time(entry)
  local _, _, _, time = unpack(cjson.decode(entry))
  return time
end
