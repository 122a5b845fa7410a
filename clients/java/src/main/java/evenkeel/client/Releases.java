package evenkeel.client;

import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * Repeats releases until the cluster has answered them, or the client has closed. Time is no reason
 * to give up, because no TTL runs in an outage.
 */
final class Releases {
  /** Most releases that a client repeats for longer than its timeout. */
  static final int OVERDUE_MAX = 1024;

  private final Loop loop;
  private int overdue;

  Releases(Loop loop) {
    this.loop = loop;
  }

  /** Each try of the step should take the client's timeout. */
  <T> CompletableFuture<T> persist(Supplier<CompletableFuture<T>> step) {
    var answered = new CompletableFuture<T>();
    attempt(step, answered, 0);
    return answered;
  }

  private <T> void attempt(
      Supplier<CompletableFuture<T>> step, CompletableFuture<T> answered, int failures) {
    Futures.on(
        Futures.start(step),
        answered::complete,
        error -> {
          if (error.isTransient() && !loop.isClosed() && (failures > 0 || admit(answered))) {
            loop.schedule(Time.backoff(failures + 1), () -> attempt(step, answered, failures + 1));
          } else {
            answered.completeExceptionally(error);
          }
        });
  }

  private boolean admit(CompletableFuture<?> answered) {
    if (overdue == OVERDUE_MAX) {
      loop.warn("too many releases are waiting for the cluster, so one is left to expire", null);
      return false;
    }
    overdue++;
    Futures.after(answered, () -> overdue--);
    return true;
  }
}
