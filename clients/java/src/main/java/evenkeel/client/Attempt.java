package evenkeel.client;

import java.util.ArrayList;
import java.util.List;
import java.util.function.LongConsumer;
import org.jspecify.annotations.Nullable;

/**
 * One request to one gateway. It ends once. A single call has a timeout, and a request in a {@link
 * Lane} waits until its call's deadline.
 */
final class Attempt<T> {
  /** Learns how an attempt has ended, unless it was cancelled. */
  interface Listener<T> {
    void succeeded(Attempt<T> attempt, T response);

    void failed(Attempt<T> attempt, Failure failure);
  }

  final Credentials.Identity identity;

  /** How often its call has tried all gateways before. */
  final int round;

  /** How many gateways have turned its call away in this round. */
  final int offset;

  /** Whether no earlier attempt of its call has timed out. */
  final boolean isBeforeAnyTimeout;

  final long callDeadline;

  /** The index of its gateway. A lane may choose another than the call has. */
  int gateway;

  /** The timeout counts from here. */
  long began = Time.now();

  /** When the request may have left this process, which can be long after it began. */
  volatile long sentAt = Time.NEVER;

  /** When it was first sent on a stream that has ended and left it in doubt. */
  long lostAt = Time.NEVER;

  /** Whether a lane has it, and no response. The lane then decides when to leave the gateway. */
  boolean isInLane;

  /** For a list, how the gateway is to size the page. */
  @Nullable Pace pace;

  /** Set by whoever sends it. */
  Runnable abort = () -> {};

  /** Replaces the stream that has responded with an error, if one has. */
  Runnable leave = () -> {};

  /** Learns how long it took, if it succeeds. */
  LongConsumer timed = millis -> {};

  private final List<Address> addresses;
  private final long timeout;
  private final Listener<T> listener;
  private final List<Runnable> endListeners = new ArrayList<>(3);
  private boolean isOver;

  Attempt(
      List<Address> addresses,
      int gateway,
      Credentials.Identity identity,
      int failures,
      boolean isBeforeAnyTimeout,
      long timeout,
      long callDeadline,
      Listener<T> listener) {
    this.addresses = addresses;
    this.gateway = gateway;
    this.identity = identity;
    this.round = failures / addresses.size();
    this.offset = failures % addresses.size();
    this.isBeforeAnyTimeout = isBeforeAnyTimeout;
    this.timeout = timeout;
    this.callDeadline = callDeadline;
    this.listener = listener;
  }

  Address address() {
    return addresses.get(gateway);
  }

  /** The time that a single call has left. */
  long left() {
    return Math.max(Math.min(began + timeout, callDeadline) - Time.now(), 1);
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

  /** The task runs when it ends in any way, before its call learns of that. */
  void onEnd(Runnable task) {
    endListeners.add(task);
  }

  void succeed(T response) {
    if (!isOver) {
      end();
      timed.accept(Time.now() - began);
      listener.succeeded(this, response);
    }
  }

  void fail(Failure failure) {
    if (!isOver) {
      end();
      listener.failed(this, failure);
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
