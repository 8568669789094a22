-- One kind of request of the team `red`, for benchmarks/profilers/neighbour.py. Arguments: the kind, a token and a lease.
local small, large = string.rep("v", 256), string.rep("v", 256 * 1024)
local kind, lease
function init(args)
  kind, lease = args[1], args[3]
  wrk.headers["Authorization"] = "Bearer " .. args[2]
end
local kinds = {
  puts = function(number) return wrk.format("PUT", "/v1/kv/red/small/" .. number, nil, small) end,
  large = function(number) return wrk.format("PUT", "/v1/kv/red/large/" .. number % 16, nil, large) end,
  huge = function() return wrk.format("PUT", "/v1/kv/red/huge", nil, string.rep(large, 4)) end,
  ["huge gets"] = function() return wrk.format("GET", "/v1/kv/red/huge") end,
  counts = function() return wrk.format("GET", "/v1/kv?prefix=red/&limit=0&count=true") end,
  status = function() return wrk.format("GET", "/v1/status") end,
  streams = function() return wrk.format("GET", "/v1/watch?prefix=red/quiet/") end,
  lists = function() return wrk.format("GET", "/v1/kv?prefix=red/listed/&limit=1000") end,
  watches = function() return wrk.format("GET", "/v1/changes?prefix=red/small/&wait_s=10") end,
  claims = function(number) return wrk.format("POST", "/v1/locks/red/" .. number .. "?ttl_s=2") end,
  ["keep-alives"] = function() return wrk.format("POST", "/v1/leases/" .. lease) end,
}
function request() return kinds[kind](math.random(0, 9999)) end
