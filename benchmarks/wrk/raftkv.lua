-- Loads RaftKV over HTTP, with random keys. Arguments: `put` or `get`, a read level (for `get`), the number of keys
-- (10,000), and the puts in a request (1): several are sent as a transaction, to consecutive keys. Other operations:
-- `add` increments one counter. `turn` sends puts with a client id and a sequence number, as the Python client does;
-- each thread is one client, so it has one connection. `plain` is its baseline: plain puts that cost wrk the same CPU
-- time, because wrk competes with the nodes for cores and caches.
-- `vary` puts values of several lengths under a thousand prefixes, so that nearly every put changes a quota's usage.
-- `same` and `mixed` send puts with a timeout: always the same, or one of four.
-- A fifth argument is a token, which plain puts and gets then carry.
local value = string.rep("v", 256)
local values = {}
for length = 241, 272 do values[#values + 1] = string.rep("v", length) end
local add, put, vary, plain, turn, timeouts, suffix, last, puts
local name, made, first = nil, 0, nil
function init(args)
  local place = tostring({}):match("0x(%x+)") -- unique to this thread
  math.randomseed(os.time() + tonumber(place:sub(-8, -3), 16))
  plain = args[1] == "plain"
  turn = args[1] == "turn" or plain
  vary = args[1] == "vary"
  timeouts = ({same = {5}, mixed = {2, 5, 10, 30}})[args[1]]
  add, put = args[1] == "add", args[1] == "put" or turn or vary or timeouts
  name = string.format("%s%d;turn=", place, os.time())
  last = tonumber(args[3] or 10000) - 1
  if args[5] then wrk.headers["Authorization"] = "Bearer " .. args[5] end
  puts = tonumber(args[4] or 1)
  suffix = (add or put or args[2] == "linearizable") and "" or "?level=" .. args[2] -- the default level
end
local function transaction(first) -- {"then": [{"op": "put", "key": …, "value": …}, …]} in msgpack
  local operations = {}
  for number = first, first + puts - 1 do
    local key = string.format("bench/%05d", number % (last + 1))
    operations[#operations + 1] = "\x83\xa2op\xa3put\xa3key\xc4" .. string.char(#key) .. key .. "\xa5value\xc5\1\0" .. value
  end
  return "\x81\xa4then\xdc" .. string.char(math.floor(puts / 256), puts % 256) .. table.concat(operations)
end
function request()
  if add then return wrk.format("POST", "/v1/counters/bench") end
  local number = math.random(0, last)
  if put and puts > 1 then
    return wrk.format("POST", "/v1/txn", {["Content-Type"] = "application/msgpack"}, transaction(number))
  end
  local path = string.format("/v1/kv/bench/%05d%s", number, suffix)
  if vary then path = string.format("/v1/kv/bench/%d/%d", number % 1000, number) end
  if timeouts then path = path .. "?timeout_s=" .. timeouts[math.random(#timeouts)] end
  if turn then
    if made == 1 and first then -- repeat the first request: wrk may have built it only as a test
      local again = first
      first = nil
      return again
    end
    made = made + 1
    local request = wrk.format("PUT", path, {["Idempotency-Key"] = name .. made}, value)
    if plain then
      return "PUT " .. path .. " HTTP/1.1\r\nHost: " .. wrk.headers["Host"] .. "\r\nContent-Length: 256\r\n\r\n" .. value
    end
    if made == 1 then first = request end
    return request
  end
  if put then return wrk.format("PUT", path, nil, vary and values[math.random(#values)] or value) end
  return wrk.format("GET", path)
end
