package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/**
 * When a lease ends. Any thread may ask, and reads the clock: after a pause of the JVM, timers are
 * late.
 */
final class Expiry {
  /** Timers stop while the machine is suspended, so the clock is read this often. */
  private static final long POLL_MILLIS = 1000;

  /** Completes on the loop. */
  final CompletableFuture<Void> ended = new CompletableFuture<>();

  private final Loop loop;
  private final Notices notices;
  private long deadline = Time.NEVER;
  private Loop.Timer timer = Loop.Timer.NONE;
  private volatile boolean isReleased;

  Expiry(Loop loop) {
    this.loop = loop;
    notices = new Notices(loop, ended, this::settle);
  }

  synchronized long left() {
    return Math.max(deadline - Time.now(), 0);
  }

  boolean isOver() {
    return left() == 0;
  }

  /** Does nothing to a lease that is over. */
  void moveTo(long instant) {
    synchronized (this) {
      deadline = isOver() ? 0 : instant;
    }
    timer.cancel();
    if (isOver()) {
      ended.complete(null);
    } else {
      timer = loop.schedule(Math.min(left(), POLL_MILLIS), () -> moveTo(instant));
    }
  }

  void end() {
    moveTo(0);
  }

  /** Ends it on its holder's request. That does not undo a loss. */
  void release() {
    if (!isOver()) {
      isReleased = true;
    }
    end();
  }

  /** Implements {@link Lease#whenLost}. */
  CompletableFuture<Void> whenOver() {
    return notices.next();
  }

  private void settle(CompletableFuture<Void> notice) {
    if (isReleased) {
      notice.cancel(false);
    } else {
      notice.complete(null);
    }
  }
}
