package evenkeel.client;

/**
 * The client's one rule for overload: after a refusal, a timeout or a late response, halve the
 * bytes in flight. A refused request has still used the link and the gateway, so retries alone
 * would keep both full. It does no I/O and reads no clock.
 */
final class Budget {
  /** There is no limit once the last halving is this old. */
  static final long LIFT_MILLIS = 10_000;

  private static final int BYTES_MIN = 64 << 10;

  /** What an attempt counts besides its request, so that small ones are not free. */
  private static final int ATTEMPT_BYTES = 1 << 10;

  private long inFlight;
  private long limit;
  private long halvedAt = -Time.NEVER;

  /** Whether another attempt may begin. It may take the bytes in flight beyond the limit. */
  boolean admits(long now) {
    return inFlight < limit(now);
  }

  void begin(int requestBytes) {
    inFlight += requestBytes + ATTEMPT_BYTES;
  }

  void end(int requestBytes, boolean hasSucceeded) {
    inFlight -= requestBytes + ATTEMPT_BYTES;
    limit += hasSucceeded ? (requestBytes + ATTEMPT_BYTES) / 8 : 0;
  }

  /**
   * An attempt has met overload, and is about to {@link #end}. Returns whether that has halved the
   * limit. Attempts that were in flight together halve it only once.
   */
  boolean halve(long began, long now) {
    if (began <= halvedAt || inFlight <= BYTES_MIN) {
      return false;
    }
    limit = Math.max(Math.min(inFlight, limit(now)) / 2, BYTES_MIN);
    halvedAt = now;
    return true;
  }

  private long limit(long now) {
    return now - halvedAt < LIFT_MILLIS ? limit : Long.MAX_VALUE;
  }
}
