# Runs one Sidekiq job after another. See __init__.py. The worker process loads this file too.

require "sidekiq"

JOB_MAX_S = 60
# By default the library would reconnect without a word.
OPTIONS = { reconnect_attempts: 0, network_timeout: JOB_MAX_S }

Sidekiq.configure_client { |config| config.redis = OPTIONS }
Sidekiq.configure_server do |config|
  config.redis = OPTIONS
  config.logger.level = Logger::WARN
end

class Double
  include Sidekiq::Worker

  def perform(number)
    Sidekiq.redis { |redis| redis.rpush("results", 2 * number) }
  end
end

def main
  # The worker reconnects after a failure, but logs it.
  log = IO.popen(["sidekiq", "--require", File.expand_path(__FILE__), "--concurrency", "1"])
  $stdout.sync = true

  (1..).each do |number|
    Double.perform_async(number)
    _, result = Sidekiq.redis { |redis| redis.blpop("results", timeout: JOB_MAX_S) }
    raise "job #{number} has the result #{result.inspect}" unless result.to_i == 2 * number

    problems = IO.select([log], [], [], 0) ? log.readpartial(1 << 16).lines.grep(/ (WARN|ERROR): /) : []
    raise "the worker has logged: #{problems.join}" unless problems.empty?

    puts number
    break if IO.select([$stdin], [], [], 0.05)
  end
end

main if $PROGRAM_NAME == __FILE__
