-- end_offsets: ends a transaction in a group: its pending offsets are committed, or dropped.
--
-- A pending offset does not replace one that was committed later. The call may be repeated at any time: if the
-- transaction has ended here, it only stores something that WAIT can cover.
--
-- If the group had no offsets in the transaction, it is remembered only as long as they might still arrive. Clients can
-- add any number of groups that do not exist.
--
-- A call that is sent together with its outcome has `outcome` and `token`. It is rejected unless the outcome is stored.
--
-- KEYS     offsets offset_transactions pending_offsets
-- OPTIONAL outcome
-- ARGV     producer number:int transactional_id commits:int token
-- RETURNS  ended
-- ERRORS   CONCURRENT_TRANSACTIONS INVALID_TXN_STATE
-- USES     allow_when_full reject transactions

local LATE_S = 300 -- how long the offsets of a transaction might still arrive

if outcome and not is_decided(outcome, token) then
  return reject('INVALID_TXN_STATE', 'the outcome is not stored')
end
allow_when_full(offset_transactions) -- without this, the group could not read its offsets
local transaction_state, rejection = find_transaction(offset_transactions, producer, number)
if rejection then return rejection end
if transaction_state == 'ended' then
  redis.call('HSET', offset_transactions, producer, redis.call('HGET', offset_transactions, producer))
  return 0
end
for partition in string.gmatch(redis.call('HGET', pending_offsets, producer) or '', '[^\n]+') do
  local field = producer .. ' ' .. partition
  if transaction_state == 'open' and commits == 1 then
    local pending_entry = redis.call('HGET', pending_offsets, field)
    local stored_entry = redis.call('HGET', offsets, partition)
    if pending_entry and (not stored_entry or parse_commit_time(stored_entry) <= parse_commit_time(pending_entry)) then
      redis.call('HSET', offsets, partition, pending_entry)
    end
  end
  redis.call('HDEL', pending_offsets, field)
end
redis.call('HDEL', pending_offsets, producer)
store_transaction(offset_transactions, producer, number, 'ended', transactional_id, EXPIRATION_S, PRODUCERS_MAX)
if redis.call('EXISTS', offsets) == 1 then
  redis.call('PERSIST', offset_transactions) -- Redis must not evict it; it is deleted with the group
elseif redis.call('EXISTS', pending_offsets) == 0 then
  if transaction_state == 'open' then
    redis.call('EXPIRE', offset_transactions, EXPIRATION_S)
  elseif redis.call('TTL', offset_transactions) < 0 then
    redis.call('EXPIRE', offset_transactions, LATE_S)
  end
end
return 1
