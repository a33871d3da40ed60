# Sidekiq. Its server loads this file; run by itself, it enqueues jobs as produce.py does.
require "sidekiq"

QUEUES = %w[high default low mail].freeze

# After a timeout, which a busy disk can cause, the driver would send a job again.
Sidekiq.redis = { network_timeout: 60 }

def report(event, detail)
  File.write(ENV.fetch("EVENTS"), "#{event} #{detail}\n", mode: "a")
end

class Finish
  include Sidekiq::Worker

  def perform(number)
    report("done", number)
  end
end

unless Sidekiq.server?
  (0..).each do |number|
    Finish.set(queue: QUEUES[number % QUEUES.size]).perform_async(number)
    report("sent", number)
  rescue StandardError => e
    report("error", e.inspect)
  ensure
    sleep 0.4
  end
end
