#!lua flags=allow-oom
-- ARGV: a count, that many fields with their values, then commands, each after its length.
local at = 2 + 2 * ARGV[1]
for i = 2, at - 1, 2 do
  local value = redis.call('hmget', KEYS[1], ARGV[i])[1]
  if (value and '=' .. value or '') ~= ARGV[i + 1] then return 0 end
end
while at <= #ARGV do
  redis.call(unpack(ARGV, at + 1, at + ARGV[at]))
  at = at + 1 + ARGV[at]
end
return 1
