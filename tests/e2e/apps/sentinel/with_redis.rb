# redis-rb 5 as a Sentinel client; see test_sentinel_clients.py.
require "redis"

abort "redis-rb #{Redis::VERSION} is too old" if Redis::VERSION.to_i < 5
$stdout.sync = true

primary, replica = %i[master replica].map do |role|
  Redis.new(
    name: "mymaster", role: role, ssl: true, timeout: 60,
    sentinels: [{ host: "localhost", port: ENV.fetch("PORT").to_i }],
    password: ENV.fetch("PASSWORD"), sentinel_password: ENV.fetch("PASSWORD")
  )
end

$stdin.each_line(chomp: true) do |value|
  primary.set("redis-rb", value)
  puts replica.get("redis-rb")
rescue Redis::BaseError => e
  puts "error #{e.inspect}"
end
