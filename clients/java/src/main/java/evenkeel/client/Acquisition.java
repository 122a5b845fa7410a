package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.Map;
import java.util.concurrent.CompletableFuture;

/**
 * Waits for a lock through any outage. If it ends in any other way than with the lock, it leaves
 * none.
 */
abstract class Acquisition<T> implements Loop.Resource {
  /** However short a wait is, the cluster gets this long to say whether the lock is free. */
  private static final long RESPONSE_MILLIS_MIN = 2_000;

  final Loop loop;
  final LockOptions options;

  /** The caller of the steps. */
  final Caller self = new Caller();

  private final Map<Object, Expiry> locks;
  private final Object name;
  private final long deadline;
  private final CompletableFuture<T> result = new CompletableFuture<>();
  private int failures;

  Acquisition(Gateways gateways, Object name, LockOptions options) {
    loop = gateways.loop;
    locks = gateways.locks;
    this.name = name;
    this.options = options;
    deadline = Time.now() + options.maxWait;
  }

  /** Tries with a new lease, until it has the lock or fails. */
  abstract CompletableFuture<T> contend();

  /** Releases the lease of the last {@link #contend}. Completes when the next may begin. */
  abstract CompletableFuture<Void> withdraw();

  final CompletableFuture<T> start(Caller caller) {
    loop.hold(this);
    Futures.after(result, () -> loop.drop(this));
    caller.onCancel(this::giveUp);
    round();
    return result;
  }

  @Override
  public final CompletableFuture<Void> release() {
    giveUp(Loop.closed());
    return completedFuture(null);
  }

  final long left() {
    return Math.max(deadline - Time.now(), 0);
  }

  /** A single try sets no time limit, so its calls get as long as any other. */
  final long callTimeout() {
    return options.maxWait == 0
        ? loop.timeout
        : Math.min(deadline + RESPONSE_MILLIS_MIN - Time.now(), loop.timeout);
  }

  final void holdUntil(Expiry expiry) {
    locks.put(name, expiry);
    Futures.after(expiry.ended, () -> locks.remove(name, expiry));
  }

  final LockTimeoutException timedOut() {
    String held = "the lock '" + name + "' is still held after " + options.maxWait + " ms, by ";
    return new LockTimeoutException(
        locks.containsKey(name)
            ? held + "this client; locks are not reentrant, so close it first"
            : held + "another client; wait longer");
  }

  private void round() {
    if (!result.isDone()) {
      Futures.on(Futures.start(this::contend), result::complete, this::failed);
    }
  }

  private void failed(EvenkeelException error) {
    if (result.isDone()) {
      return;
    }
    CompletableFuture<Void> withdrawn = withdraw().copy();
    if (!error.isTransient() || left() == 0) {
      // The caller's next try should not have to queue behind this one.
      loop.onTimeout(withdrawn, 500, () -> withdrawn.complete(null));
      Futures.after(withdrawn, () -> result.completeExceptionally(error));
      return;
    }
    loop.warn("still waiting for the lock '" + name + "': " + error.getMessage(), null);
    Loop.Timer limit = loop.schedule(left(), () -> giveUp(error));
    Futures.after(
        withdrawn,
        () ->
            loop.schedule(
                Time.backoff(++failures),
                () -> {
                  limit.cancel();
                  round();
                }));
  }

  private void giveUp(EvenkeelException cause) {
    if (result.completeExceptionally(cause)) {
      self.cancel(cause);
      var _ = withdraw();
    }
  }
}
