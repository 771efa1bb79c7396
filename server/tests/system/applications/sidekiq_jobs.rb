# Sidekiq: immediate, bulk and scheduled jobs, retries, the dead set and statistics.
# The worker process loads this file too, for the job classes.

require "sidekiq"
require "sidekiq/api"

WAIT_MAX_S = 120

Sidekiq.configure_server do
  # By default the first poll for scheduled jobs comes after 10 to 15 seconds.
  Sidekiq.options[:poll_interval_average] = 0.2
end

class Double
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("results", 2 * number) }
  end
end

class Failing
  include Sidekiq::Worker
  sidekiq_options retry: 1

  def perform
    raise "deliberate failure"
  end
end

def wait_until(description)
  deadline = Time.now + WAIT_MAX_S
  until yield
    raise "timed out waiting until #{description}" if Time.now > deadline
    sleep 0.05
  end
end

def expect(found, expected)
  raise "expected #{expected.inspect}, found #{found.inspect}" unless found == expected
end

def results
  Sidekiq.redis { |redis| redis.lrange("results", 0, -1) }.map(&:to_i).sort
end

def main
  Double.perform_async(0)
  Sidekiq::Client.push_bulk("class" => Double, "args" => (1..48).map { |number| [number] })
  expect(Sidekiq::Queue.new.size, 49)
  Double.perform_in(1, 49)
  Failing.perform_async

  worker = spawn("sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", "4")
  wait_until("50 jobs have run") { results.size >= 50 }
  wait_until("the worker has registered") { Sidekiq::ProcessSet.new.size == 1 }
  wait_until("the failed job awaits a retry") { Sidekiq::RetrySet.new.size == 1 }
  Sidekiq::RetrySet.new.each { |job| job.reschedule(Time.now) }
  wait_until("the failed job is dead") { Sidekiq::DeadSet.new.size == 1 }
  Process.kill("TERM", worker)
  expect(Process.wait2(worker).last.exitstatus, 0)

  expect(results, (0..98).step(2).to_a)
  expect(Sidekiq::DeadSet.new.first["error_message"], "deliberate failure")
  stats = Sidekiq::Stats.new
  expect([stats.enqueued, stats.scheduled_size, stats.retry_size], [0, 0, 0])
end

main if $PROGRAM_NAME == __FILE__
