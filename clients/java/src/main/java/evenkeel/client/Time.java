package evenkeel.client;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.time.Duration;
import java.util.concurrent.ThreadLocalRandom;

/** Inside the client, all instants and durations are milliseconds of the {@link LeaseClock}. */
final class Time {
  /** Later than any instant, and small enough to add to one. */
  static final long NEVER = Long.MAX_VALUE >> 22;

  private static final LeaseClock CLOCK = LeaseClock.ofSystem();

  private Time() {}

  static long now() {
    return CLOCK.now();
  }

  /** Clamps to the range from 0 to {@link #NEVER}. */
  static long millis(Duration duration) {
    return Math.max(0, Math.min(MILLISECONDS.convert(duration), NEVER));
  }

  static long positive(String name, Duration duration) {
    if (millis(duration) == 0) {
      throw new IllegalArgumentException(
          name + " is " + duration + "; give at least a millisecond");
    }
    return millis(duration);
  }

  /** How long to wait after so many failures in a row. */
  static long backoff(int failures) {
    long limit = Math.min(20L << Math.min(failures, 6), 1000);
    return between(limit / 2, limit);
  }

  /** A random duration, so that clients do not act in step. Both bounds are included. */
  static long between(long min, long max) {
    return ThreadLocalRandom.current().nextLong(min, max + 1);
  }
}
