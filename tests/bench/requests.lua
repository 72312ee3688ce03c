-- wrk script. Arguments: a file with one `METHOD PATH BODY` per line, sent in a cycle.
local prepared, position = {}, 0

function init(args)
  for line in io.lines(args[1]) do
    local method, path, body = line:match("^(%S+) (%S+) (.*)$")
    table.insert(prepared, wrk.format(method, path, nil, body ~= "" and body or nil))
  end
end

function request()
  position = position % #prepared + 1
  return prepared[position]
end

function done(summary, latency)
  local e = summary.errors
  print(summary.requests - e.status, e.status, e.connect + e.read + e.write + e.timeout,
    summary.duration / 1e6, latency:percentile(50) / 1e3, latency:percentile(99) / 1e3)
end
