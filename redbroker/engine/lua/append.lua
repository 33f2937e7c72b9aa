-- append: appends record batches to the log of a partition.
--
-- A batch is stored as the producer sent it, under the ID <leader epoch>-<last offset>. Offsets have no gaps. One
-- call appends the batches of several producers, so they share its fixed cost.
--
-- If the call returns an error, no batch is stored, but a new leader epoch may be. Otherwise there is one `result` per
-- batch: its first offset, {first offset} for a duplicate, or the name of an error. A batch with an error is not
-- stored; the others are.
--
-- A duplicate equals one of the last five batches of an idempotent producer. For it, the script still writes a
-- counter: WAIT covers the last write of its connection. Without a write, it would count replicas that do not have
-- the batch.
--
-- With replicas, the high watermark that the caller knows is stored in the same write. If none is stored yet, there
-- were no replicas before: then it is the log end before this call.
--
-- A batch that is pinned to another leader epoch is FENCED_LEADER_EPOCH, unless it is a duplicate.
--
-- If the log has records but its stream is missing, Redis has evicted or deleted it. Nothing is appended after the
-- gap.
--
-- `transaction` is empty, or "write <number> <transactional id>": then all batches belong to this transaction. With
-- "write0", its producer has a new epoch in each transaction, so the first sequence is always 0 (KIP-890). With
-- "commit" or "abort", the only batch is the marker that ends it. If there is nothing to end, the result is that of a
-- duplicate. A marker that is sent together with its outcome has "commit:<token>" or "abort:<token>", and the key
-- `outcome`. Its result is INVALID_TXN_STATE unless the outcome is stored (see lib/transactions.lua).
--
-- In place of a transaction, a stream task passes "note-time". Its batches then age from now on, even if their
-- timestamps are old (see lib/write_times.lua). This has no argument of its own, which every append would pay for.
--
-- If the caller passes `delayed` and no batches, the records that are due there are appended (see lib/delayed.lua).
-- Events among them age from now on, too, so that retention does not delete a late one at once.
--
-- A single small batch is also published, which saves waiting consumers a read (engine/log/fetches.py). That is done
-- only if no transaction is open, and they need not ask the replicas: there are none, or their answer is `promised`.
--
-- `promised` is 1 if many processes wait for the records, and the caller waits for the replicas anyway. It must then
-- publish their confirmation, so that not each of these processes asks for its own (engine/log/watermark.py).
--
-- `copies` is how many copies must be in sync, including the master. `alone` is explained in lib/producers.lua.
--
-- Every write runs this script, so it converts few numbers: see "Numbers" in engine/scripts.py.
--
-- KEYS     log state epochs producers times tail
-- OPTIONAL transactions open aborted stable outcome delayed delayed_batches unique held
-- ARGV     topic_id copies non_replicas expiration_s producers_max replicas watermark_epoch watermark alone transaction
-- REST     batch
-- RETURNS  log_start leader_epoch log_end written replication_id promised result...
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID NOT_ENOUGH_REPLICAS KAFKA_STORAGE_ERROR
-- ERRORS   CONCURRENT_TRANSACTIONS INVALID_TXN_STATE
-- USES     reject wrong_topic leader_epoch in_sync_replicas producers high_watermark allow_when_full transactions
-- USES     clock delayed announce write_times staged_events pinned_epoch

local PUBLISHED_BYTES_MAX = 2048
local MANY_SUBSCRIBERS = 8
local EXACT_MAX = 2 ^ 53
local LATE_S = 30 -- a batch that begins with an older timestamp is late, see lib/write_times.lua

-- 1. Read the state, and check the topic and the replicas. `first` is the log start offset of a tiered partition.
local id, stored_rid, stored_epoch, old_end, start, old_written, old_batches, largest, time, bumped, first =
  unpack(redis.call('HMGET', state, 'id', 'rid', 'epoch', 'next', 'start', 'written', 'batches', 'largest', 'time',
    'bumped', 'first'))
if id ~= topic_id then return wrong_topic(id) end

replicas = replicas + 0
local info = replication_info()
if copies ~= '0' and copies ~= '1' then
  if in_sync_replicas(info, non_replicas) < copies - 1 then
    return reject('NOT_ENOUGH_REPLICAS', 'fewer copies are in sync than min.insync.replicas requires')
  end
end

-- 2. Parse `transaction`. `step` is its first word, `name` the transactional id, and `writer` the producer id. `marks`
-- is true if the batch is a marker. `found` will be the state of the transaction here: 'new', 'open' or 'ended'.
local step, token, number, name, writer, found, marks
local notes_time = transaction == 'note-time'
if notes_time then alone = '0' end -- a stream task that is unknown here first checks whether its batches are lost
if transaction ~= '' and not notes_time then
  step, token, number, name = string.match(transaction, '^(%w+):?(%x*) (%d+) (.*)$')
  number, marks = tonumber(number), step == 'commit' or step == 'abort'
  if step == 'write0' then alone = '0' end
  writer = string.format('%08x%08x', struct.unpack('>I4I4', ARGV[REST], 44)) -- producerId
  if marks then allow_when_full(state) end -- consumers wait for it
end

if delayed and #ARGV < REST then allow_when_full(state) end -- the records are in Redis already

-- 3. Begin a new leader epoch if the master has changed.
local rid = replication_id(info)
if rid ~= stored_rid then redis.call('HSET', state, 'next', old_end) end -- Redis rejects it if memory is full
local old_epoch = stored_epoch + 0
local epoch, unsettled = leader_epoch(state, epochs, rid, stored_rid, old_epoch, old_end, bumped, replicas)
if unsettled then return unsettled end
local epoch_text = epoch == old_epoch and stored_epoch or string.format('%d', epoch)

-- `time` is the largest timestamp of the log. `time_at` is set to the last offset of a batch that raises it.
local local_start = start + 0
local log_start = first and first + 0 or local_start
local log_end = old_end + 0
local end_text = old_end
if log_end % 1e6 == 0 then end_text = string.format('%d', log_end) end -- a server may have stored it as 1e+8
local written = old_written + 0
largest = largest + 0
time = time + 0
local appended, appended_bytes, duplicates = 0, 0, 0
local promised = 0
local time_at, now, is_late
local results = {}

-- 4. Check the state of the transaction. A marker that has nothing to end is not appended.
if step then
  if token ~= '' and not is_decided(outcome, token) then
    return {log_start, epoch, log_end, written, replicas > 0 and rid or '', 0, 'INVALID_TXN_STATE'}
  end
  local rejected
  found, rejected = find_transaction(transactions, writer, number)
  if rejected then return rejected end
  if marks and found ~= 'open' then
    if found == 'new' then -- a batch of it may still be under way
      store_transaction(transactions, writer, number, 'ended', name, expiration_s, producers_max)
    end
    redis.call('HINCRBY', state, 'duplicates', 1)
    return {log_start, epoch, log_end, written, replicas > 0 and rid or '', 0, {-1}}
  elseif found == 'ended' then
    return reject('INVALID_TXN_STATE', 'the transaction has ended')
  end
end

-- From byte 23 of a batch: lastOffsetDelta, firstTimestamp, maxTimestamp, producerId, producerEpoch, baseSequence.
-- The producer id is read as two halves, because Lua numbers are exact only up to 2^53. Without a producer, it is -1.
local HEADER, NO_PRODUCER_FROM = '>i4i8i8I4I4hi4', 2147483648

-- 5. Add the delayed records that are due to the batches of this call. `due_ms` is the current time.
local due, due_ms
if delayed then
  local due_batches
  due_ms = clock()
  due, due_batches = take_due_records(delayed, delayed_batches, unique, held, log_start, due_ms)
  for _, batch in ipairs(due_batches) do ARGV[#ARGV + 1] = batch end
end

-- 6. Check the sequence of each batch, and append it. This loop runs for every batch, so it stays tight.
for i = REST, #ARGV do
  local batch = ARGV[i]
  local delta, first_timestamp, max_timestamp, high, low, producer_epoch, first_sequence =
    struct.unpack(HEADER, batch, 24)
  local last = log_end + delta
  -- `verdict` is 'next', 'duplicate' or the name of an error. `earlier` has the stored batches of the producer, or the
  -- first offset of a duplicate. `known` is the stored entry of the producer.
  local verdict, earlier, producer, last_sequence, known = 'next'
  if high < NO_PRODUCER_FROM and not marks then
    now = now or redis.call('TIME')[1]
    producer = string.format('%08x%08x', high, low)
    last_sequence = (first_sequence + delta) % SEQUENCES
    known = redis.call('HGET', producers, producer)
    verdict, earlier = check_sequence(known, producer_epoch, first_sequence, last_sequence, alone)
    if verdict == 'UNKNOWN_PRODUCER_ID' then
      if wrote_before(producers, producer) then verdict, earlier = 'next', '' end
    end
    if producer == MIRROR and verdict == 'next' and first_sequence ~= log_end % SEQUENCES then
      verdict = 'OUT_OF_ORDER_SEQUENCE_NUMBER'
    end
  end
  if verdict == 'next' and (pinned_epoch(batch) or epoch) ~= epoch then verdict = 'FENCED_LEADER_EPOCH' end
  if verdict == 'next' then
    local last_text = delta == 0 and end_text or string.format('%d', last)
    local entry_id = epoch_text .. '-' .. last_text
    if log_end == local_start then
      redis.call('XADD', log, entry_id, 'b', batch)
    elseif not redis.call('XADD', log, 'NOMKSTREAM', entry_id, 'b', batch) then
      if first then
        return reject('KAFKA_STORAGE_ERROR', 'Redis has lost the log of this partition (evicted or deleted); a worker '
          .. 'restores it from the bucket')
      end
      return reject('KAFKA_STORAGE_ERROR', 'Redis has lost the log of this partition (evicted or deleted); fix: '
        .. 'in a Redis Cluster, first run `redbroker doctor`, because another master may have it. Otherwise '
        .. 'restore a backup, or continue without the lost records (in a queue, the word end also removes delayed '
        .. 'jobs, so pass its offset): redbroker topic trim TOPIC --before end')
    end
    if producer then
      if first_timestamp < (now - LATE_S) * 1000 then is_late = true end
      if not known then expire_producers(producers, tonumber(now), expiration_s, producers_max) end
      redis.call('HSET', producers, producer,
        producer_entry(producer_epoch, now, earlier, first_sequence, last_sequence, end_text))
    end
    results[#results + 1] = log_end
    log_end = last + 1
    end_text = string.format('%d', log_end)
    appended = appended + 1
    appended_bytes = appended_bytes + #batch
    if #batch > largest then
      largest = #batch
      redis.call('HSET', state, 'largest', largest)
    end
    if max_timestamp > time then time, time_at = max_timestamp, last_text end
  elseif verdict == 'duplicate' then
    duplicates = duplicates + 1
    results[#results + 1] = {earlier}
  else
    results[#results + 1] = verdict
  end
end

-- 7. Store the new state, publish the log end, and open or close the transaction.
if due and #due > 0 then notes_time = remove_due(delayed, delayed_batches, unique, due, results, due_ms) end
if duplicates > 0 then redis.call('HINCRBY', state, 'duplicates', duplicates) end
if appended > 0 then
  written = written + appended_bytes
  local written_text = string.format('%d', written)
  local batches = old_batches + appended
  local batches_text = string.format('%d', batches)
  if time_at then
    if time < EXACT_MAX then time = string.format('%d', time) end -- a producer can send a timestamp that overflows %d
    redis.call('HSET', state, 'next', end_text, 'written', written_text, 'batches', batches_text, 'time', time,
      'time_at', time_at)
  else
    redis.call('HSET', state, 'next', end_text, 'written', written_text, 'batches', batches_text)
  end
  if watermark_epoch == epoch_text then
    redis.call('HSET', state, 'confirmed', later_watermark(redis.call('HGET', state, 'confirmed'), watermark))
  elseif replicas > 0 then
    redis.call('HSETNX', state, 'confirmed', old_end .. ' ' .. old_written)
  end
  if notes_time or is_late then
    note_write_time(state, notes_time and 'write_times' or 'late_times', log_start, old_end, old_written)
  end
  if batches % 64 < appended or written % 1048576 < appended_bytes then -- one index entry per 64 batches or MiB
    redis.call('ZADD', times, time, string.format('%016d:%d', log_end - 1, written))
  end
  local subscribers = announce(tail, end_text, written_text)
  if subscribers >= MANY_SUBSCRIBERS and replicas > 0 and copies - 1 >= replicas then
    promised = 1
    announce(tail, 'promised ' .. id .. ' ' .. epoch_text .. ' ' .. end_text, written_text)
  end
  local is_one_small_batch = #ARGV == REST and #ARGV[REST] <= PUBLISHED_BYTES_MAX
  if subscribers > 0 and is_one_small_batch and (replicas == 0 or promised == 1) and not step and not delayed
    and not redis.call('HGET', state, 'stable') then
    local position = epoch_text .. ' ' .. (first or start) .. ' ' .. old_end
    announce(tail, 'batch ' .. id .. ' ' .. position .. ' ' .. ARGV[REST], written_text)
  end
  if marks then
    local last_stable = close_transaction(state, open, aborted, writer, step == 'commit', log_end - 1)
    note_outcome(state, string.format('%s %.0f', writer, number), step)
    announce(stable, last_stable, written_text)
    store_transaction(transactions, writer, number, 'ended', name, expiration_s, producers_max)
  elseif found == 'new' then
    redis.call('ZADD', open, old_end, writer)
    redis.call('HSETNX', state, 'stable', old_end)
    store_transaction(transactions, writer, number, 'open', name, expiration_s, producers_max)
  end
end
return {log_start, epoch, log_end, written, replicas > 0 and rid or '', promised, unpack(results)}
