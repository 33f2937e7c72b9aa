-- staged_events: delayed events whose transaction has not ended, or whose end no mover has seen yet.
--
-- Such an event is in `delayed` as "<id><due time> <transaction>". Its score is above STAGED, so it is never due, and
-- is the same for its whole transaction. Its batch is in `delayed_batches` as "staged <id>", where no list looks.
--
-- <transaction> is "<producer id> <number>". The state of the partition has a field for each:
--
--   staged <transaction>  ->  "<open, commit, abort or undecided> <score> <first offset> <transactional id>"
--
-- If nothing shows how its transaction has ended, an event gets the score UNDECIDED, and waits for an operator.
local STAGED = 2e15
local UNDECIDED = '3000000000000000'

-- Returns the fields of a transaction with staged events, or nil.
local function load_staging(state, transaction)
  return string.match(redis.call('HGET', state, 'staged ' .. transaction) or '', '^(%a+) (%d+) (%d+) (.*)$')
end

-- Returns how many events are staged.
local function count_staged(delayed)
  return redis.call('ZCOUNT', delayed, string.format('%.0f', STAGED), '+inf')
end

-- Returns how many of the staged events are undecided.
local function count_undecided(delayed)
  return redis.call('ZCOUNT', delayed, UNDECIDED, UNDECIDED)
end

-- Notes how a transaction has ended, if it has staged events.
local function note_outcome(state, transaction, outcome)
  local field = 'staged ' .. transaction
  local entry = redis.call('HGET', state, field)
  if entry then redis.call('HSET', state, field, outcome .. string.match(entry, ' .*')) end
end
