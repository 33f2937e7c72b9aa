-- store_events: stores events that append.lua appends to the log when they are due (see lib/delayed.lua).
--
-- An event is due at `due_ms`, or now if that has passed. If `due_ms` is 0, it is due `delay_ms` from now.
--
-- A call whose `call_number` is not above the last one of its `sender` stores nothing. `producers` has that number
-- under a name that begins with "before", because such entries expire, and are not listed as producers.
--
-- `transaction` is empty, or "<producer id> <number>" of a transaction of `name`. The call then opens it here as a
-- first batch would, so that its marker is appended here. The events are staged (see lib/staged_events.lua).
--
-- If the batches are pinned to a leader epoch, they are stored only in that one, and raise the witness of `sender`.
--
-- Ids grow, so events with the same time keep their order. They follow the clock, so a new state repeats none.
--
-- KEYS     state producers transactions open delayed delayed_batches
-- ARGV     topic_id copies:int non_replicas expiration_s:int producers_max sender call_number:int transaction name
-- REST     due_ms delay_ms batch
-- RETURNS  previous_number
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID NOT_ENOUGH_REPLICAS CONCURRENT_TRANSACTIONS INVALID_TXN_STATE
-- ERRORS   FENCED_LEADER_EPOCH
-- USES     reject wrong_topic leader_epoch in_sync_replicas producers transactions delayed staged_events announce
-- USES     write_for_wait pinned_epoch witnesses

local IDS_PER_MS = 100
local FIELDS = 3 -- the arguments of one event

-- 1. Check the topic, the replicas, the sender and the transaction.
local stored_topic_id, log_end, stored_last_id = unpack(redis.call('HMGET', state, 'id', 'next', 'events'))
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
if copies > 1 and in_sync_replicas(replication_info(), non_replicas) < copies - 1 then
  return reject('NOT_ENOUGH_REPLICAS', 'fewer copies are in sync than min.insync.replicas requires')
end

local sender_field = 'before sender ' .. sender
local previous_number = tonumber(string.match(redis.call('HGET', producers, sender_field) or '-1', '^%-?%d+'))
if call_number <= previous_number then
  write_for_wait(delayed_batches)
  return previous_number
end

local epoch = pinned_epoch(ARGV[REST + 2])
if epoch and not is_in_epoch(state, epoch) then
  return reject('FENCED_LEADER_EPOCH', 'the events are pinned to a leader epoch that is over')
end

local writer, number = string.match(transaction, '^(%x+) (%d+)$')
local found
if writer then
  local rejected
  found, rejected = find_transaction(transactions, writer, tonumber(number))
  if rejected then return rejected end
  if found == 'ended' then return reject('INVALID_TXN_STATE', 'the transaction has ended') end
end

-- 2. Take the ids. This is the first write, so a full Redis rejects the whole call.
local time = redis.call('TIME')
local now = time[1] * 1000 + math.floor(time[2] / 1000)
local now_rounded_up = time[1] * 1000 + math.ceil(time[2] / 1000) -- so that no delay is a fraction too short
local first_id = math.max(tonumber(stored_last_id or 0) + 1, now * IDS_PER_MS)
local last_id = string.format('%.0f', first_id + (#ARGV - REST + 1) / FIELDS - 1)
redis.call('HSET', state, 'events', last_id)
if previous_number < 0 then expire_producers(producers, tonumber(time[1]), expiration_s, producers_max) end
redis.call('HSET', producers, sender_field, string.format('%.0f %s', call_number, time[1]))
if epoch then store_witness(state, epoch, sender, call_number) end

-- 3. Open the transaction, and its staging.
local staged_score
local must_wake = false
if writer then
  if found == 'new' then
    redis.call('ZADD', open, log_end, writer)
    redis.call('HSETNX', state, 'stable', log_end)
    store_transaction(transactions, writer, tonumber(number), 'open', name, expiration_s, producers_max)
  end
  staged_score = select(2, load_staging(state, transaction))
  if not staged_score then
    staged_score = string.format('%.0f', STAGED + first_id)
    local first_offset = string.format('%.0f', tonumber(redis.call('ZSCORE', open, writer) or log_end))
    redis.call('HSET', state, 'staged ' .. transaction, 'open ' .. staged_score .. ' ' .. first_offset .. ' ' .. name)
    must_wake = true -- movers wait for markers only while something is staged
  end
end

-- 4. Store the events.
local earliest_ms = first_due_ms(delayed)
for position = REST, #ARGV, FIELDS do
  local id = EVENT .. string.format('%015.0f', first_id + (position - REST) / FIELDS)
  local due_ms = math.max(now, tonumber(ARGV[position]))
  local delay_ms = tonumber(ARGV[position + 1])
  if ARGV[position] == '0' and delay_ms > 0 then due_ms = now_rounded_up + delay_ms end
  local due_text = string.format('%.0f', due_ms)
  local batch = with_number(ARGV[position + 2], 0) -- only the id orders events
  if staged_score then
    redis.call('ZADD', delayed, staged_score, id .. due_text .. ' ' .. transaction)
    redis.call('HSET', delayed_batches, 'staged ' .. id, batch)
  else
    redis.call('ZADD', delayed, due_text, id)
    redis.call('HSET', delayed_batches, id, batch)
    must_wake = must_wake or earliest_ms < 0 or due_ms < earliest_ms
  end
end
if must_wake then announce(delayed, 0, last_id) end
return previous_number
