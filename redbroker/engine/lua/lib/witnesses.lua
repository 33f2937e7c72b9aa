-- witnesses: how far a writer has come in a leader epoch, with records that have no offsets yet.
--
-- The field `witnesses` of a partition's state has "<epoch, 10 digits><writer, 16 hex digits>:<number>" for each, the
-- newest first. Nothing lowers a number, unless Redis goes back. See engine/log/witnesses.py.
--
-- USES     leader_epoch allow_when_full
local WITNESSES_MAX = 100

-- Returns whether the partition is in this leader epoch, and no restart or failover is about to begin another one.
local function is_in_epoch(state, epoch)
  local stored_epoch, stored_rid = unpack(redis.call('HMGET', state, 'epoch', 'rid'))
  if tonumber(stored_epoch) ~= epoch then return false end
  return string.find(stored_rid or '', replication_id(replication_info()), 1, true) ~= nil
end

local function witness_name(epoch, writer) return string.format('%010d', epoch) .. writer end

-- Returns the names of the witnesses, the newest first, and their numbers by name.
local function load_witnesses(state)
  local names, numbers = {}, {}
  for name, number in string.gmatch(redis.call('HGET', state, 'witnesses') or '', '(%x+):(%d+)') do
    names[#names + 1] = name
    numbers[name] = tonumber(number)
  end
  return names, numbers
end

-- Raises the number of a witness. If there are too many then, the oldest one is dropped.
local function store_witness(state, epoch, writer, number)
  local names, numbers = load_witnesses(state)
  local own_name = witness_name(epoch, writer)
  if not numbers[own_name] then
    names[#names + 1] = own_name
    table.sort(names, function(first, second) return first > second end)
  end
  numbers[own_name] = math.max(numbers[own_name] or 0, number)
  local entries = {}
  for i = 1, math.min(#names, WITNESSES_MAX) do
    entries[i] = names[i] .. ':' .. string.format('%.0f', numbers[names[i]])
  end
  allow_when_full(state)
  redis.call('HSET', state, 'witnesses', table.concat(entries, ' '))
end

-- Returns the number of a witness: 0 if the partition has none, and -1 if it may have been dropped.
local function read_witness(state, epoch, writer)
  local names, numbers = load_witnesses(state)
  local name = witness_name(epoch, writer)
  if numbers[name] then return numbers[name] end
  if #names >= WITNESSES_MAX and name < names[#names] then return -1 end
  return 0
end
