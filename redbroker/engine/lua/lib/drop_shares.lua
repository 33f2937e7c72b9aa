-- drop_shares: deletes what all share groups have done with a partition. Their keys begin like `shares`.
local function drop_shares(shares)
  for _, group in ipairs(redis.call('HKEYS', shares)) do
    local stem = shares .. ':' .. group
    redis.call('UNLINK', stem .. ':held', stem .. ':due', stem .. ':cancelled')
  end
  redis.call('UNLINK', shares)
end
