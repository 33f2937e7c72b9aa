-- commit_offsets: checks the member that commits, and stores the offsets.
--
-- The checks are Kafka's. A member needs the current generation or member epoch. In a classic group, it must not be
-- waiting for its assignment. A commit without a generation comes from an admin client or from a consumer that
-- assigns its partitions itself; it is allowed only if the group is empty or does not exist.
--
-- A member of a consumer group may use an older epoch for partitions that it has owned since then (KIP-1251): it may
-- have sent the commit before it received the new epoch.
--
-- In a classic group, a commit also extends the session of the member.
--
-- `transaction` is empty, or "<producer id> <number> <transactional id>": then the offsets are pending until the
-- transaction ends (end_offsets.lua). As in Kafka, such a commit may omit the member, and a rebalance does not matter.
-- Its time is never before that of the stored offset, although the clock of a new master may be behind. Otherwise
-- end_offsets.lua would drop it. A question mark after the number says that it can be outdated.
--
-- The commit time is inserted between `before` and `after`, the two parts of a JSON entry. `is_new_group` is 1 if the
-- group had no value and no offsets; then the caller adds it to the list of groups.
--
-- `previous_offset` is -1, or an offset that the member has committed before. If the stored one is lower, Redis has
-- lost that commit. Then nothing is stored, because the new commit would hide the loss. While a key waits, the offset
-- stays the same. Then `previous_done_count` shows the loss, if the stored entry ends with such a count.
--
-- KEYS     head sessions beats assignment offsets
-- OPTIONAL offset_transactions pending_offsets
-- ARGV     member_id epoch:int instance api_version:int transaction
-- REST     partition before after previous_offset previous_done_count
-- RETURNS  is_new_group
-- ERRORS   UNKNOWN_MEMBER_ID FENCED_INSTANCE_ID ILLEGAL_GENERATION STALE_MEMBER_EPOCH REBALANCE_IN_PROGRESS
-- ERRORS   GROUP_ID_NOT_FOUND UNSUPPORTED_VERSION CONCURRENT_TRANSACTIONS INVALID_TXN_STATE FENCED_MEMBER_EPOCH
-- USES     reject clock session transactions

local group_type, phase, generation = unpack(redis.call('HMGET', head, 'type', 'phase', 'epoch'))
if group_type == 'share' then
  return reject('GROUP_ID_NOT_FOUND', 'a share group has no committed offsets')
end
if not group_type and epoch >= 0 then
  if api_version >= 9 then return reject('GROUP_ID_NOT_FOUND', 'the group does not exist') end
  return reject('ILLEGAL_GENERATION', 'the group does not exist')
end

local NUMBERS_MAX = 20

-- Returns whether a member has owned a partition since `epoch` or longer.
--
-- The owner is stored as "<member id> <epoch> <client id> <host>". Member ids and client ids can contain spaces, so
-- each number in it may be the epoch. If the string before a number is the id of another member, the owner is
-- uncertain. Then, and after too many numbers, the result is false, so that the current epoch is required.
local function has_owned_since(partition, member_id, epoch)
  local owner = redis.call('HGET', assignment, partition) or ''
  local number_count = 0
  local assigned_epoch = nil
  for space_position, number in string.gmatch(owner, '() (%d+)%f[ ]') do
    local possible_id = string.sub(owner, 1, space_position - 1)
    number_count = number_count + 1
    if possible_id == member_id then
      assigned_epoch = tonumber(number)
    elseif number_count > NUMBERS_MAX or redis.call('HEXISTS', sessions, possible_id) == 1 then
      return false
    end
  end
  return assigned_epoch ~= nil and assigned_epoch <= epoch
end

-- Returns whether a member may commit all partitions of this call with `epoch`.
local function may_commit(member_id, epoch, current_epoch)
  if epoch == current_epoch then return true end
  if group_type == 'classic' or epoch > current_epoch then return false end
  for i = REST, #ARGV, 5 do
    if not has_owned_since(ARGV[i], member_id, epoch) then return false end
  end
  return true
end

-- Returns whether the stored commit of a partition of this call is behind its previous one.
local function has_lost_a_commit()
  for i = REST, #ARGV, 5 do
    local previous_offset = ARGV[i + 3] + 0
    if previous_offset >= 0 then
      local stored_entry = redis.call('HGET', offsets, ARGV[i]) or ''
      local stored_offset = (string.match(stored_entry, '^%[(%d+)') or -1) + 0
      if stored_offset < previous_offset then return true end
      local previous_done_count = ARGV[i + 4] + 0
      if previous_done_count > previous_offset then
        local stored_done_count = string.match(stored_entry, ',%d+,"%x+",(%d+)%]$')
        if stored_done_count and stored_done_count + 0 < previous_done_count then return true end
      end
    end
  end
  return false
end

local is_anonymous = epoch < 0 and member_id == '' and instance == ''
local is_empty_group = not group_type or phase == 'Empty'
local without_member = (epoch < 0 and is_empty_group) or (is_anonymous and transaction ~= '')
if not without_member then
  if group_type == 'classic' and is_anonymous then
    return reject('UNKNOWN_MEMBER_ID', 'the group has members, so only they can commit')
  end
  local session, rejection = load_session(head, sessions, member_id, instance)
  if rejection then return rejection end
  local is_classic_member = string.find(session.flags, 'c', 1, true)
  if not is_classic_member and api_version < 9 then
    return reject('UNSUPPORTED_VERSION', 'members of the consumer protocol must commit with version 9 or above')
  end
  local current_epoch = group_type == 'classic' and tonumber(generation) or session.epoch
  if not may_commit(member_id, epoch, current_epoch) then
    if is_classic_member then
      return reject('ILLEGAL_GENERATION', 'the member has another generation')
    end
    return reject('STALE_MEMBER_EPOCH', 'the member epoch is ' .. session.epoch)
  end
  if phase == 'CompletingRebalance' and transaction == '' then
    return reject('REBALANCE_IN_PROGRESS', 'the group is waiting for its assignment')
  end
  if group_type == 'classic' then extend_session(beats, member_id, session) end
end

if has_lost_a_commit() then
  return reject('FENCED_MEMBER_EPOCH', 'an earlier commit of the member is not stored')
end

local is_new_group = (group_type or redis.call('EXISTS', offsets) == 1) and 0 or 1
local now = clock()
if transaction == '' then
  local time = string.format('%d', now)
  for i = REST, #ARGV, 5 do
    local partition = ARGV[i]
    local before = ARGV[i + 1]
    local after = ARGV[i + 2]
    redis.call('HSET', offsets, partition, before .. time .. after)
  end
else
  -- In a transaction, the offsets are pending. `partitions` lists those that the producer has in `pending_offsets`.
  local producer, number, outdated_mark, transactional_id = string.match(transaction, '^(%x+) (%d+)(%??) (.*)$')
  if outdated_mark == '?' and redis.call('HEXISTS', offset_transactions, producer) == 0 then
    return reject('INVALID_TXN_STATE', 'the group may have forgotten that the transaction has ended')
  end
  local transaction_state, rejection = find_transaction(offset_transactions, producer, tonumber(number))
  if rejection then return rejection end
  if transaction_state == 'ended' then
    return reject('INVALID_TXN_STATE', 'the transaction has ended')
  end
  local partitions = {transaction_state == 'open' and redis.call('HGET', pending_offsets, producer) or ''}
  for i = REST, #ARGV, 5 do
    local partition = ARGV[i]
    local before = ARGV[i + 1]
    local after = ARGV[i + 2]
    local stored_entry = redis.call('HGET', offsets, ARGV[i])
    local time = string.format('%.0f', math.max(now, stored_entry and parse_commit_time(stored_entry) or 0))
    local added = redis.call('HSET', pending_offsets, producer .. ' ' .. partition, before .. time .. after)
    if added == 1 or transaction_state == 'new' then
      partitions[#partitions + 1] = partition .. '\n'
    end
  end
  redis.call('HSET', pending_offsets, producer, table.concat(partitions))
  store_transaction(offset_transactions, producer, tonumber(number), 'open', transactional_id, EXPIRATION_S,
    PRODUCERS_MAX)
  redis.call('PERSIST', offset_transactions) -- until end_offsets.lua
end
return is_new_group
