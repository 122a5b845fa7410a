package evenkeel.client;

import java.util.concurrent.ThreadLocalRandom;
import org.jspecify.annotations.Nullable;

/**
 * Looks for another gateway behind a connection's address, for as long as its own is isolated. The
 * connection stays until one is found: without a majority, a load balancer may accept no new
 * connections, and stale reads need this one.
 */
final class Search {
  static final int SERVING = 1;
  private static final int NOT_SERVING = 2;

  /** Failed calls start at most one search in this time. */
  private static final long INTERVAL_MILLIS = 1_000;

  /** The pause between two new connections doubles from this to the maximum. */
  private static final long PAUSE_MILLIS_MIN = 250;

  private static final long PAUSE_MILLIS_MAX = 4_000;

  private final Loop loop;
  private final Connection current;
  private long nextStart = Time.now();
  private boolean isIsolated;
  private @Nullable Connection candidate;
  private boolean hasFound;

  Search(Loop loop, Connection current) {
    this.loop = loop;
    this.current = current;
  }

  void start() {
    if (Time.now() >= nextStart) {
      nextStart = Time.NEVER;
      checkCurrent(PAUSE_MILLIS_MIN);
    }
  }

  /** The result of the last check. Calls may then time out although the connection works. */
  boolean isIsolated() {
    return isIsolated;
  }

  /** The connection that is to replace the current one. The caller must close it. */
  @Nullable Connection takeFound() {
    if (!hasFound) {
      return null;
    }
    Connection found = candidate;
    candidate = null;
    hasFound = false;
    nextStart = Time.now() + INTERVAL_MILLIS;
    return found;
  }

  void dropCandidate() {
    if (candidate != null) {
      candidate.channel.shutdownNow();
      candidate = null;
    }
  }

  private void checkCurrent(long pause) {
    current.check(
        status -> {
          isIsolated = status == NOT_SERVING;
          if (isIsolated && !current.isClosed()) {
            tryAnother(pause);
          } else {
            nextStart = Time.now() + INTERVAL_MILLIS;
          }
        });
  }

  private void tryAnother(long pause) {
    candidate = current.another();
    candidate.check(
        status -> {
          hasFound = status == SERVING;
          if (!hasFound && !current.isClosed()) {
            dropCandidate();
            loop.schedule(
                ThreadLocalRandom.current().nextLong(pause * 3 / 4, pause * 5 / 4),
                () -> checkCurrent(Math.min(2 * pause, PAUSE_MILLIS_MAX)));
          }
        });
  }
}
