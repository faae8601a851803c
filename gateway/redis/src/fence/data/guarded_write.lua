-- ARGV: replication ID, database, protocol, a count, that many watch keys with values, a command.
local history = string.match(redis.call('info', 'replication'), 'master_replid:(%x+)')
if history ~= ARGV[1] then return {err = 'HISTORY ' .. history} end
local at = 5 + 2 * ARGV[4]
if ARGV[2] ~= '0' then redis.call('select', 0) end
for i = 5, at - 1, 2 do
  if redis.call('mget', ARGV[i])[1] ~= ARGV[i + 1] then return false end
end
if ARGV[2] ~= '0' then redis.call('select', ARGV[2]) end
redis.setresp(tonumber(ARGV[3]))
-- Redis 7.0 refuses these blocking commands in a script.
local pops = {blpop = 'lpop', brpop = 'rpop', bzpopmin = 'zpopmin', bzpopmax = 'zpopmax'}
local pop, reply = pops[string.lower(ARGV[at])], nil
if not pop then reply = redis.pcall(unpack(ARGV, at)) end
for i = at + 1, pop and #ARGV - 1 or 0 do
  local found = redis.pcall(pop, ARGV[i])
  if type(found) == 'string' then reply = {ARGV[i], found}
  elseif found and found.err then reply = found
  elseif found and found[1] then reply = {ARGV[i], found[1], found[2]} end
  if reply then break end
end
redis.setresp(2)
return {reply or false}
