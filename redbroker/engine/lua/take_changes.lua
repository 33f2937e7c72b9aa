-- take_changes: returns changes that are not in the audit log of a worker yet. Only one worker gets each.
--
-- `taken` has what each worker is writing: its name -> JSON {call, time, changes}. Its next call removes this. If it is
-- killed before, another worker gets the changes after `timeout_ms`. A repeated call returns the same ones.
--
-- Each change is JSON; see change_security.lua and keep_note.lua.
--
-- KEYS     unlogged taken
-- ARGV     worker call count_max:int timeout_ms:int
-- RETURNS  change...
-- USES     clock

local now = clock()
local stored_call = redis.call('HGET', taken, worker)
local last_call = stored_call and cjson.decode(stored_call)
if last_call and last_call.call == call then return last_call.changes end
redis.call('HDEL', taken, worker)
local changes
for _, other_worker in ipairs(redis.call('HKEYS', taken)) do
  local other_call = cjson.decode(redis.call('HGET', taken, other_worker))
  if not changes and other_call.time + timeout_ms < now then
    redis.call('HDEL', taken, other_worker)
    changes = other_call.changes
  end
end
changes = changes or redis.call('LPOP', unlogged, count_max)
if not changes then return {} end
redis.call('HSET', taken, worker, cjson.encode({call = call, time = now, changes = changes}))
return changes
