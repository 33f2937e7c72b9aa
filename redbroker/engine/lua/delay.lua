-- delay: stores records that are appended to the log later, when they are due. It returns an id for each.
--
-- A record is due at `due_ms`. If that is 0, it is due `delay_ms` from now, so that the clock of the sender does not
-- matter.
--
-- A record has an `id` of 16 characters, the same if a call is repeated, which is possible for two minutes after the
-- record is in the log.
--
-- If `unique_key` is not empty, and a record that has it is not finished by the group, nothing is stored and the id is
-- that of the other record. But the record `ended_id` does not keep its key: its job has ended, and a result is stored
-- before its record is finished. Nor does a job of another function count: see lib/unique_keys.lua.
--
-- `until_start` has ids, separated by spaces. These records take their key over from one that a member has begun.
-- They are appended only after that one is finished (see lib/delayed.lua), unless they are also in `overlapping`.
--
-- KEYS     state shares held delayed delayed_batches unique free log epochs
-- ARGV     topic_id group ended_id until_start overlapping
-- REST     id due_ms delay_ms unique_key batch
-- RETURNS  id...
-- ERRORS   UNKNOWN_TOPIC_OR_PARTITION UNKNOWN_TOPIC_ID
-- USES     wrong_topic clock share_ranges delayed unique_keys write_for_wait

local NUMBERS = 2147483648 -- so many fit in a batch
local SAMPLES = 5 -- for each new unique key, a call looks at up to so many others, and deletes those that are free
local SAMPLES_AT_ONCE = 25
local FIELDS = 5 -- the arguments of one record
local ID_POSITION, UNIQUE_KEY_POSITION = 1, 4 -- among them

local stored_topic_id, local_start, first_offset, stored_delays =
  unpack(redis.call('HMGET', state, 'id', 'start', 'first', 'delays'))
if stored_topic_id ~= topic_id then return wrong_topic(stored_topic_id) end
local now = clock()
local now_text = string.format('%.0f', now)
local delays = tonumber(stored_delays or 0)
-- The new records are collected as the arguments of one command for each key.
local times_and_members, ids_and_batches, keys_and_entries = {}, {}, {}
local new_members, new_owners = {}, {} -- their members of `delayed` by id, and their ids by unique key

-- Returns whether the unique key of the record at an offset is free again. The offset is -1 while it is delayed.
local function is_free(offset)
  return offset >= 0 and is_finished(shares, group, held, tonumber(first_offset or local_start), offset)
end

-- Returns whether the new record `id` takes the unique key of an unfinished one. The offset must be compared, because
-- a dead letter can be sent again with its id.
local function takes_over(id, other_id, offset)
  if id == other_id or not string.find(until_start, id, 1, true) then return false end
  return string.match(redis.call('HGET', unique, other_id) or '', '^begun (%d+)') == offset
end

-- Appends two values to a list.
local function add_pair(list, first, second)
  local length = #list
  list[length + 1], list[length + 2] = first, second
end

-- Returns an entry of a hash, or false, for each record. The argument of the record at `position` names the entry.
-- With `last_name`, that entry follows.
local function load_entries(hash, position, last_name)
  local names = {}
  for i = REST + position - 1, #ARGV, FIELDS do names[#names + 1] = ARGV[i] end
  if #names == 0 then return {} end
  names[#names + 1] = last_name
  return redis.call('HMGET', hash, unpack(names))
end

local stored_batches = load_entries(delayed_batches, ID_POSITION)
local unique_entries -- read when the first record with a unique key needs them
local new_batches = {} -- of the new records with a unique key, by id
local has_own_keys = false -- whether any function may have one

-- Collects a record, unless it is stored already or its unique key is taken. Returns the id for the reply.
local function add_record(index, id, due_ms, delay_ms, unique_key, batch)
  if new_members[id] then return id end
  if is_done(delayed, id) or stored_batches[index] then return id end
  if unique_key ~= '' then
    unique_entries = unique_entries or load_entries(unique, UNIQUE_KEY_POSITION, FUNCTIONS_ENTRY)
    local entry = unique_entries[index]
    has_own_keys = has_own_keys or unique_entries[#unique_entries]
    if entry or new_owners[unique_key] or has_own_keys then
      local function find_owner(key)
        if new_owners[key] then return new_owners[key] end
        local owner_id, offset = string.match(redis.call('HGET', unique, key) or '', '^(%S+) (%-?%d+)')
        if owner_id and (owner_id == id or not is_free(tonumber(offset))) then return owner_id, offset end
      end
      local function load_batch(owner_id, offset)
        if owner_id == id then return batch end
        return new_batches[owner_id] or load_owner_batch(delayed_batches, log, epochs, owner_id, offset)
      end
      local chosen_key = choose_unique_key(unique, unique_key, batch, find_owner, load_batch)
      if chosen_key ~= unique_key then
        unique_key = chosen_key
        entry = redis.call('HGET', unique, unique_key)
        has_own_keys = true
      end
    end
    if new_owners[unique_key] then return new_owners[unique_key] end
    if entry then
      local other_id, offset = string.match(entry, '^(%S+) (%-?%d+)')
      local is_taken = other_id and other_id ~= ended_id and (other_id == id or not is_free(tonumber(offset)))
      if is_taken and not takes_over(id, other_id, offset) then return other_id end
      local must_wait = is_taken and not string.find(overlapping, id, 1, true)
      if must_wait then store_predecessor(state, unique, held, unique_key, offset) end
    end
    new_owners[unique_key] = id
    new_batches[id] = batch
    add_pair(keys_and_entries, unique_key, id .. ' -1')
  end
  if due_ms == '0' then due_ms = delay_ms == '0' and now_text or string.format('%.0f', now + tonumber(delay_ms)) end
  delays = delays + 1
  new_members[id] = id .. unique_key
  add_pair(times_and_members, due_ms, new_members[id])
  add_pair(ids_and_batches, id, with_number(batch, delays % NUMBERS))
  return id
end

-- Looks at up to `count` random unique keys, and deletes those that are free. It stops at a sample without any.
local function delete_free_keys(count)
  for looked_at = 0, count - 1, SAMPLES_AT_ONCE do
    local samples = redis.call('HRANDFIELD', unique, math.min(SAMPLES_AT_ONCE, count - looked_at), 'WITHVALUES')
    local free_keys = {}
    for i = 1, #samples, 2 do
      local offset = tonumber(string.match(samples[i + 1], '^%S+ (%-?%d+)'))
      if is_free(offset) then free_keys[#free_keys + 1] = samples[i] end
    end
    if #free_keys == 0 then return end
    redis.call('HDEL', unique, unpack(free_keys))
  end
end

local ids = {}
for position = REST, #ARGV, FIELDS do
  local index = #ids + 1
  ids[index] = add_record(index, unpack(ARGV, position, position + FIELDS - 1))
end
if next(new_members) == nil then
  write_for_wait(unique) -- not earlier: after it, a full Redis would accept new records
  return ids
end
redis.call('ZADD', delayed, 'NX', unpack(times_and_members))
redis.call('HSET', delayed_batches, unpack(ids_and_batches))
redis.call('HSET', state, 'delays', string.format('%.0f', delays))
if #keys_and_entries > 0 then
  redis.call('HSET', unique, unpack(keys_and_entries))
  delete_free_keys(SAMPLES * math.floor(#keys_and_entries / 2))
end
local first_member = redis.call('ZRANGE', delayed, 0, 0)[1]
if new_members[string.sub(first_member, 1, ID)] then return announce_delayed(shares, ids, free) end
return ids
