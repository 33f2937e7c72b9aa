-- presence: stores which members of a group have an open connection, and finds absent ones (engine/rules/presence.py).
--
-- The hash `presence` has the era of the group in the field "", as "<run id of the server>:<time>". Each member that
-- has been seen present has "<era> <holder> <time>", from its last check. The holder is one of
--
--   =<token>    a connection to this server, which has subscribed to the channel "<presence>:<member id>"
--   +<token>    a connection to a worker
--   -           a connection to a worker, which the client has closed
--
-- A stored entry can begin with "!", which is ignored.
--
-- A call can test only the members that it names: its last `named_count` keys are their channels. So a call that takes
-- a sample returns the subscribers in it, for the next call. A probe has no optional keys. `action` is one of
--
--   check     The member is present with `holder`, which is empty if it has no connection. The reply has: is_present,
--             has_peers, the epoch of the group, the era, the absent members, and the untested ones. It looks at the
--             named ones and at a random sample, so a call costs the same in a large group, where more members check
--   test      Returns the named ones that are absent in `known_era`
--   probe     Shows the `member_count` members of the connection `holder` whether they need a check. It looks at as
--             many entries as their checks would, but tests each connection once, and writes nothing. The reply has
--             the era, which is empty if `holder` has closed, the members that may be absent, and those to name next
--   expire    Ends the sessions of the named ones that are still absent in `known_era`, and returns their
--             ids. Their entries stay until the caller has done the rest, so another one can repeat it
--   close     The client has closed the connection `holder`
--   forget    Deletes the entry of the member
--
-- KEYS     presence
-- OPTIONAL head sessions beats
-- ARGV     action member_id holder known_era is_embedded:int member_count:int named_count:int
-- RETURNS  value...
-- USES     clock allow_when_full

local ERA, SUBSCRIBER, CLOSED = '', '=', '-'
local SAMPLE_SIZE = 8
local FORGOTTEN_MS = 120000 -- an entry without a session and without a check for so long is deleted
local SAME_TAKEOVER_MS = 2000 -- the grace period: a member that a takeover has killed is not gone any sooner
local BACKOFF_MS, BACKOFF_MS_MAX = 15000, 45000
local NOT_PRESENT = {0, 0, 0, '', {}, {}}

local named_ids = {}
local channels = {} -- by member id
for i = 1, named_count do
  local channel = KEYS[#KEYS - named_count + i]
  named_ids[i] = string.sub(channel, #presence + 2)
  channels[named_ids[i]] = channel
end

-- Returns the era, the holder and the time in an entry; nil for any other value.
local function split_entry(entry)
  return string.match(entry or '', '^!?(%S+) (%S+) (%d+)')
end

-- Returns random fields of the hash with their values, and whether there are no others. One of them can be `ERA`.
local function sample_entries()
  local size = SAMPLE_SIZE * member_count
  local sample = redis.call('HRANDFIELD', presence, size, 'WITHVALUES')
  local entries = {}
  for i = 1, #sample, 2 do
    entries[sample[i]] = sample[i + 1]
  end
  return entries, #sample < 2 * size
end

-- Returns the era, the holder and the time of a member's entry; nil if it has none.
local function read_entry(id)
  return split_entry(redis.call('HGET', presence, id))
end

local function store_entry(era, entry_holder, checked_ms)
  redis.call('HSET', presence, member_id, string.format('%s %s %.0f', era, entry_holder, checked_ms))
end

-- Deletes the entry of a member, and with the last one the hash.
local function delete_entry(id)
  redis.call('HDEL', presence, id)
  if redis.call('HLEN', presence) == 1 then redis.call('HDEL', presence, ERA) end
end

local function is_subscriber(entry_holder) return string.sub(entry_holder, 1, 1) == SUBSCRIBER end

-- Returns whether the connection of a member has closed. Not every Redis user may run PUBSUB, so this counts the
-- subscribers with an empty message.
local function has_closed(id, entry_holder)
  if not is_subscriber(entry_holder) then return entry_holder == CLOSED end
  return redis.call('SPUBLISH', channels[id], '') == 0
end

-- Returns the run id of this server. It is empty if scripts may not read it, and for the embedded server: that dies
-- together with the processes of its container, so its restart says nothing in their favour.
local function read_run_id()
  if is_embedded == 1 then return '' end
  local info = redis.pcall('INFO', 'server')
  local _, colon = string.find(type(info) == 'string' and info or '', 'run_id:', 1, true)
  return colon and string.sub(info, colon + 1, colon + 40) or ''
end

-- Returns the stored era; nil if it is from before a restart or a failover, which end all subscriptions.
local function read_era(run_id)
  local era = redis.call('HGET', presence, ERA)
  return era and string.match(era, '^[^:]*') == run_id and era or nil
end

-- Returns whether a member has checked in this era, and its connection has closed since.
local function is_absent(id, entry, era)
  local entry_era, entry_holder = split_entry(entry)
  return entry_era == era and has_closed(id, entry_holder)
end

-- Deletes the entry of a member that has ended by its timeout. One that has just left may still finish its jobs.
local function delete_if_old(id, entry, now)
  local _, _, checked_ms = split_entry(entry)
  local is_old = checked_ms and tonumber(checked_ms) + FORGOTTEN_MS < now
  if is_old and redis.call('HEXISTS', sessions, id) == 0 then delete_entry(id) end
end

local function check()
  local _, old_holder = read_entry(member_id)
  local is_present = holder ~= '' and not has_closed(member_id, holder)
  if not old_holder and not (is_present and redis.call('HEXISTS', sessions, member_id) == 1) then return NOT_PRESENT end

  local run_id = read_run_id()
  local era = read_era(run_id)
  local has_lost_connection = old_holder and (old_holder ~= holder or not is_present)
  if not era or has_lost_connection then
    era = run_id .. ':' .. table.concat(redis.call('TIME'), '.')
    redis.call('HSET', presence, ERA, era)
  end
  if not is_present then
    delete_entry(member_id)
    return NOT_PRESENT
  end
  local now = clock()
  store_entry(era, holder, now)

  local has_peers = redis.call('HLEN', presence) > 2 or redis.call('HLEN', sessions) > 1
  local absent_ids = {}
  local untested_ids = {}
  local entries = sample_entries()
  local other_ids = {unpack(named_ids)}
  for id in pairs(entries) do
    other_ids[#other_ids + 1] = id
  end
  local is_done = {[ERA] = true, [member_id] = true}
  for _, id in ipairs(other_ids) do
    if not is_done[id] then
      local entry = entries[id] or redis.call('HGET', presence, id)
      local entry_era, entry_holder = split_entry(entry)
      if entry_era == era and is_subscriber(entry_holder) and not channels[id] then
        untested_ids[#untested_ids + 1] = id
      elseif is_absent(id, entry, era) then
        absent_ids[#absent_ids + 1] = id
      else
        delete_if_old(id, entry, now)
      end
    end
    is_done[id] = true
  end
  local group_epoch = tonumber(redis.call('HGET', head, 'epoch') or 0)
  return {1, has_peers and 1 or 0, group_epoch, era, absent_ids, untested_ids}
end

local function list_absent()
  local absent_ids = {}
  for _, id in ipairs(named_ids) do
    if is_absent(id, redis.call('HGET', presence, id), known_era) then absent_ids[#absent_ids + 1] = id end
  end
  return absent_ids
end

-- Returns, by holder, whether the connections of the named members have closed. Adds the closed ones to `entries`.
local function test_named(entries)
  local is_closed = {[holder] = false, [CLOSED] = true}
  for _, id in ipairs(named_ids) do
    local is_gone = id ~= member_id and has_closed(id, SUBSCRIBER)
    if is_gone then entries[id] = redis.call('HGET', presence, id) end
    local _, entry_holder = split_entry(entries[id])
    if entry_holder then is_closed[entry_holder] = is_gone end
  end
  return is_closed
end

local function probe()
  if has_closed(member_id, holder) then return {'', {}, {}} end
  local entries, is_whole = sample_entries()
  local era = entries[ERA] or redis.call('HGET', presence, ERA) or ''
  local is_closed = test_named(entries)
  local suspect_ids = {}
  local next_ids = {}
  local is_next = {[holder] = true} -- by holder
  for id, entry in pairs(entries) do
    local entry_era, entry_holder = split_entry(entry)
    if entry_era == era then
      local has_channel = is_subscriber(entry_holder)
      local is_new = is_whole and has_channel and is_closed[entry_holder] == nil -- it need not wait for the next probe
      if is_new or is_closed[entry_holder] then suspect_ids[#suspect_ids + 1] = id end
      if has_channel and not is_next[entry_holder] then next_ids[#next_ids + 1] = id end
      is_next[entry_holder] = true
    end
  end
  return {era, suspect_ids, next_ids}
end

-- Returns whether the partitions of absent members may move now, and stores that they do.
--
-- A record that has killed one process kills the next one, too. So each takeover is followed by a delay without
-- another. It grows if the next takeover comes right after it. Members that die together share a takeover.
local function begin_takeover(now)
  local group_type, takeover = unpack(redis.call('HMGET', head, 'type', 'takeover'))
  if not group_type or group_type == 'share' then return true end -- jobs back off one by one: see acquire.lua
  local began_ms, delay_ms = string.match(takeover or '0 0', '^(%d+) (%d+)')
  local age_ms = math.abs(now - began_ms)
  if age_ms < SAME_TAKEOVER_MS then return true end
  if age_ms < tonumber(delay_ms) then return false end
  local is_repeated = age_ms < delay_ms + SAME_TAKEOVER_MS
  local next_delay_ms = is_repeated and math.min(delay_ms + BACKOFF_MS, BACKOFF_MS_MAX) or BACKOFF_MS
  redis.call('HSET', head, 'takeover', string.format('%.0f %d', now, next_delay_ms))
  return true
end

local function expire_absent()
  if read_era(read_run_id()) ~= known_era then return {} end
  local gone_ids = list_absent()
  local now = clock()
  if #gone_ids == 0 or not begin_takeover(now) then return {} end
  for _, id in ipairs(gone_ids) do
    redis.call('ZADD', beats, 'XX', now - 0.5, id) -- with a fraction, expired_members.lua does not renew it
  end
  return gone_ids
end

if action == 'probe' then return probe() end
if action == 'test' then return list_absent() end
allow_when_full(head) -- the work of a dead member must continue, so that it leaves Redis
if action == 'check' then return check() end
if action == 'expire' then return expire_absent() end
local era, stored_holder, checked_ms = read_entry(member_id)
if action == 'forget' then
  delete_entry(member_id)
elseif stored_holder == holder then -- otherwise the member has a new connection already
  store_entry(era, CLOSED, checked_ms)
end
return {}
