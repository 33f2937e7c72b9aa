-- share_keys: returns the keys of all share groups of a partition. Only Redis knows the groups, so a script first
-- returns `undeclared_shares`, and is called again with these keys.
local function share_keys(shares)
  local keys = {}
  for _, group in ipairs(redis.call('HKEYS', shares)) do
    for _, part in ipairs({':held', ':due', ':cancelled', ':parked'}) do
      keys[#keys + 1] = shares .. ':' .. group .. part
    end
  end
  return keys
end

-- Returns nil if the call has declared the keys of all share groups. Otherwise returns the reply that asks for them.
local function undeclared_shares(shares)
  local declared, keys = {}, share_keys(shares)
  for _, key in ipairs(KEYS) do declared[key] = true end
  for _, key in ipairs(keys) do
    if not declared[key] then return {'undeclared', keys} end
  end
end

-- Deletes all keys of the share groups of a partition.
local function drop_shares(shares)
  for _, key in ipairs(share_keys(shares)) do redis.call('UNLINK', key) end
  redis.call('UNLINK', shares)
end
