package evenkeel.client;

/**
 * Decides when a {@link RequestStream} is silent, idle or old. It does no I/O and reads no clock.
 *
 * <p>It leaves out stalls of the loop, as in a garbage collection or while classes are loaded.
 * After a stall, timers can run before the loop has read a response that arrived long ago.
 */
final class StreamTimer {
  /** What the stream has to do. */
  enum Due {
    NOTHING,
    RETIRE,
    FAIL
  }

  /** How often {@link #tick} is to be called. */
  static final long TICK_MILLIS = 25;

  /** A longer pause between two ticks is a stall, and counts as only this long. */
  private static final long PAUSE_MILLIS_MAX = 2 * TICK_MILLIS;

  private static final long OPENING_MILLIS_MAX = 1_000;
  private static final long RETIRE_AFTER_MILLIS = 500;
  private static final long IDLE_MILLIS = 1_000;
  private static final long AGE_MILLIS_MIN = 10_000;
  private static final long AGE_MILLIS_MAX = 20_000;

  private long lastTick;

  /** The stream's own time at the last tick: how long it has existed, without stalls. */
  private long elapsed;

  /** In the stream's own time. It is {@link Time#NEVER} while no result is owed. */
  private long owesSince = Time.NEVER;

  /** In the stream's own time, when it last had a request. */
  private long usedAt;

  private boolean isOpen;
  private long oldAt = Time.NEVER;

  StreamTimer(long now) {
    lastTick = now;
  }

  /** Whether the stream has had a response. */
  boolean isOpen() {
    return isOpen;
  }

  boolean isOld(long now) {
    return now >= oldAt;
  }

  /** Of a stream that has no requests, whether it is to be closed. */
  boolean isIdle(long now) {
    return isOpen && ownTime(now) - usedAt >= IDLE_MILLIS;
  }

  /** A request has been sent. Empty ones do not count. */
  void sent(long now) {
    owesSince = Math.min(owesSince, ownTime(now));
  }

  /** A request has left the stream, with or without its response. */
  void requestEnded(long now) {
    usedAt = ownTime(now);
  }

  /** The first message has arrived. */
  void opened(long now) {
    isOpen = true;
    usedAt = ownTime(now);
    oldAt = now + Time.between(AGE_MILLIS_MIN, AGE_MILLIS_MAX);
  }

  /** Any stream of its connection has had a result. */
  void endSilence() {
    owesSince = Time.NEVER;
  }

  Due tick(long now) {
    elapsed = ownTime(now);
    lastTick = now;
    if (!isOpen) {
      return elapsed >= OPENING_MILLIS_MAX ? Due.FAIL : Due.NOTHING;
    }
    return elapsed - owesSince >= RETIRE_AFTER_MILLIS ? Due.RETIRE : Due.NOTHING;
  }

  private long ownTime(long now) {
    return elapsed + Math.min(now - lastTick, PAUSE_MILLIS_MAX);
  }
}
