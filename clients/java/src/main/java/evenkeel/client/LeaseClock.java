package evenkeel.client;

import static java.nio.charset.StandardCharsets.US_ASCII;

import java.io.FileInputStream;
import java.io.IOException;
import java.util.function.LongSupplier;

/**
 * Monotonic milliseconds that include the time for which the machine was suspended, as a lease
 * needs. The JVM's monotonic clock leaves that time out.
 *
 * <p>The wall clock jumps ahead of it after a suspend, but also when somebody sets the time. So a
 * jump only prompts a look at the kernel's uptime. On a system without that, the jump itself
 * counts: a lease may then end early, but not late.
 */
final class LeaseClock {
  /** An uptime that cannot be read. */
  static final long UNKNOWN = -1;

  /** Smaller differences between the clocks come from rounding and scheduling. */
  private static final long JUMP_MILLIS_MIN = 20;

  private final LongSupplier awake;
  private final LongSupplier wall;
  private final LongSupplier uptime;
  private final long uptimeAtZero;
  private volatile long wallAtZero;
  private volatile long suspended;

  LeaseClock(LongSupplier awake, LongSupplier wall, LongSupplier uptime) {
    this.awake = awake;
    this.wall = wall;
    this.uptime = uptime;
    // The first read loads classes, which takes time.
    boolean hasUptime = uptime.getAsLong() != UNKNOWN;
    long now = awake.getAsLong();
    wallAtZero = wall.getAsLong() - now;
    uptimeAtZero = hasUptime ? uptime.getAsLong() - now : UNKNOWN;
  }

  static LeaseClock ofSystem() {
    long origin = System.nanoTime();
    return new LeaseClock(
        () -> (System.nanoTime() - origin) / 1_000_000,
        System::currentTimeMillis,
        LeaseClock::readUptime);
  }

  long now() {
    long now = awake.getAsLong();
    if (Math.abs(wall.getAsLong() - now - wallAtZero) >= JUMP_MILLIS_MIN) {
      measure();
    }
    return now + suspended;
  }

  /** The JVM's clock is read last, so a pause in between counts as no suspend, and is retried. */
  private synchronized void measure() {
    long wallNow = wall.getAsLong();
    long uptimeNow = uptimeAtZero == UNKNOWN ? UNKNOWN : uptime.getAsLong();
    long now = awake.getAsLong();
    long measured =
        uptimeNow == UNKNOWN
            ? suspended + (wallNow - now - wallAtZero)
            : uptimeNow - now - uptimeAtZero;
    suspended = Math.max(suspended, measured);
    wallAtZero = wallNow - now;
  }

  /** Linux's CLOCK_BOOTTIME. Unlike a channel, this stream also works in an interrupted thread. */
  private static long readUptime() {
    try (var file = new FileInputStream("/proc/uptime")) {
      String text = new String(file.readNBytes(64), US_ASCII);
      return Math.round(Double.parseDouble(text.substring(0, text.indexOf(' '))) * 1000);
    } catch (IOException | RuntimeException unreadable) {
      return UNKNOWN;
    }
  }
}
