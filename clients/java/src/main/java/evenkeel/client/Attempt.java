package evenkeel.client;

import java.util.ArrayList;
import java.util.List;
import java.util.function.BiConsumer;
import java.util.function.LongConsumer;
import org.jspecify.annotations.Nullable;

/** One request to one gateway. It ends once. */
final class Attempt<T> {
  final Address address;
  final Credentials.Identity identity;

  /** How often its call has tried all gateways before. */
  final int round;

  /** Whether no earlier attempt of its call has timed out. */
  final boolean isBeforeAnyTimeout;

  final long began = Time.now();
  final long deadline;

  /** When the request may have left this process, which can be long after it began. */
  volatile long sentAt = Time.NEVER;

  /** For a list, how the gateway is to size the page. */
  @Nullable Pace pace;

  /** Set by whoever sends it. */
  Runnable abort = () -> {};

  /** Learns how long it took, if it succeeds. */
  LongConsumer timed = millis -> {};

  private final BiConsumer<Attempt<T>, T> succeeded;
  private final BiConsumer<Attempt<T>, Failure> failed;
  private final List<Runnable> endListeners = new ArrayList<>(3);
  private boolean isOver;

  Attempt(
      Address address,
      Credentials.Identity identity,
      int round,
      boolean isBeforeAnyTimeout,
      long timeout,
      BiConsumer<Attempt<T>, T> succeeded,
      BiConsumer<Attempt<T>, Failure> failed) {
    this.address = address;
    this.identity = identity;
    this.round = round;
    this.isBeforeAnyTimeout = isBeforeAnyTimeout;
    this.deadline = began + timeout;
    this.succeeded = succeeded;
    this.failed = failed;
  }

  long left() {
    return Math.max(deadline - Time.now(), 1);
  }

  void markSent() {
    sentAt = Time.now();
  }

  boolean isSent() {
    return sentAt != Time.NEVER;
  }

  boolean isOver() {
    return isOver;
  }

  /** The listener runs when it ends in any way, before its call learns of that. */
  void onEnd(Runnable listener) {
    endListeners.add(listener);
  }

  void succeed(T response) {
    if (!isOver) {
      end();
      timed.accept(Time.now() - began);
      succeeded.accept(this, response);
    }
  }

  void fail(Failure failure) {
    if (!isOver) {
      end();
      failed.accept(this, failure);
    }
  }

  void timeOut() {
    abort.run();
    fail(Failure.SILENCE);
  }

  void cancel() {
    if (!isOver) {
      end();
      abort.run();
    }
  }

  private void end() {
    isOver = true;
    endListeners.forEach(Runnable::run);
  }
}
