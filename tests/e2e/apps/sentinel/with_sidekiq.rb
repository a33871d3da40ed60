# Sidekiq 7 as a Sentinel client; see test_sentinel_clients.py. A job writes each value.
require "sidekiq"

$stdout.sync = true

class Store
  include Sidekiq::Job

  def perform(value)
    Sidekiq.redis { |redis| redis.set("sidekiq", value) }
  end
end

worker = Sidekiq.configure_embed do |config|
  config.logger = Sidekiq::Logger.new($stderr, level: :warn)
  config.concurrency = 1
  config.redis = {
    name: "mymaster", ssl: true, network_timeout: 60,
    sentinels: [{ host: "localhost", port: ENV.fetch("PORT").to_i }],
    password: ENV.fetch("PASSWORD"), sentinel_password: ENV.fetch("PASSWORD")
  }
end
worker.run

$stdin.each_line(chomp: true) do |value|
  Store.perform_async(value)
  puts(Sidekiq.redis { |redis| redis.get("sidekiq") })
rescue RedisClient::Error => e
  puts "error #{e.inspect}"
end
