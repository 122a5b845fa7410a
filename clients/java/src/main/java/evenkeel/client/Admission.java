package evenkeel.client;

import java.util.HashMap;
import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.LongFunction;

/**
 * Limits the application's calls in flight, so that a burst does not time itself out.
 *
 * <p>A call that takes much longer than the successful ones waits for something other than this
 * client's load, such as a leader. It goes on, but passes its slot to the next call.
 *
 * <p>Under overload, large writes are throttled: they take more slots, and keep them. A refused
 * write has still sent its body, so retries of many would fill the connection, and later attempts
 * would time out with an unknown outcome.
 */
final class Admission {
  private record Share(long began, int slots, boolean isThrottled) {}

  private static final int SLOTS = 1_024;

  /** A call takes another slot for so many bytes. */
  private static final int BYTES_PER_SLOT = 16 << 10;

  private static final int LARGE_BYTES = 64 << 10;
  private static final int THROTTLED_SLOTS_MIN = SLOTS / 32;

  /** Leaves some of a connection's 16,384 streams to renewals and watches. */
  private static final int IN_FLIGHT_MAX = 15_000;

  /** With so many calls in flight, a renewal could wait too long behind them. */
  private static final int BUSY_CALLS = 16;

  private static final int WAITING_MAX = 100_000;

  /**
   * A call needs half of its timeout to start, but no more than this. Otherwise lasting overload
   * would send every call too late, and leave its outcome unknown.
   */
  private static final long RESERVE_MILLIS_MAX = 1_000;

  private static final long THROTTLED_RESERVE_MILLIS_MAX = 4_000;

  /** A call keeps its slot for so many times the usual latency, within the two bounds below. */
  private static final int SLOT_LATENCIES = 4;

  private static final long SLOT_MILLIS_MIN = 250;
  private static final long SLOT_MILLIS_MAX = 2_000;
  private static final long REVIEW_MILLIS = 20;

  private final Loop loop;
  private final Rotation rotation;
  private final Set<Runnable> waiting = new LinkedHashSet<>();

  /** The calls that have slots. */
  private final Map<Object, Share> shares = new HashMap<>();

  /** The sum of their slots. The last call may take it beyond the limit. */
  private int slotsTaken;

  /** A moving average over the successful calls. It starts high, since the first ones connect. */
  private long latency = SLOT_MILLIS_MAX / SLOT_LATENCIES;

  private boolean isReviewDue;
  private int inFlight;
  private boolean isAdmitting;

  Admission(Loop loop, Rotation rotation) {
    this.loop = loop;
    this.rotation = rotation;
  }

  <T> CompletableFuture<T> run(Caller caller, LongFunction<CompletableFuture<T>> call) {
    return run(caller, 0, call);
  }

  /**
   * The call gets what is left of the timeout. No wait is longer, since the calls before it end
   * earlier.
   */
  <T> CompletableFuture<T> run(Caller caller, long bytes, LongFunction<CompletableFuture<T>> call) {
    if (waiting.size() >= WAITING_MAX) {
      String message = WAITING_MAX + " calls of this client are waiting; await some futures first";
      throw new OverloadedException(message, "TOO_MANY_IN_FLIGHT", Map.of());
    }
    long deadline = Time.now() + loop.timeout;
    var result = new CompletableFuture<T>();
    Runnable start =
        () -> {
          long began = Time.now();
          long left = deadline - began;
          boolean isThrottled = bytes > LARGE_BYTES && rotation.isOverloaded();
          long reserve = isThrottled ? THROTTLED_RESERVE_MILLIS_MAX : RESERVE_MILLIS_MAX;
          if (left <= Math.min(loop.timeout / 2, reserve)) {
            result.completeExceptionally(
                new UnavailableException("the call waited behind others for most of its timeout"));
            return;
          }
          inFlight++;
          var slot = new Object();
          long slots = Math.max(1 + bytes / BYTES_PER_SLOT, isThrottled ? THROTTLED_SLOTS_MIN : 0);
          var share = new Share(began, (int) Math.min(slots, SLOTS / 4), isThrottled);
          shares.put(slot, share);
          slotsTaken += share.slots;
          Futures.forward(Futures.start(() -> call.apply(left)), result);
          Futures.after(
              result,
              () -> {
                inFlight--;
                slotsTaken -= shares.remove(slot) == null ? 0 : share.slots;
                if (!result.isCompletedExceptionally()) {
                  latency += (Time.now() - began - latency) / 8;
                }
                admit();
              });
        };
    waiting.add(start);
    caller.onCancel(
        cause -> {
          if (waiting.remove(start)) {
            result.completeExceptionally(cause);
          }
        });
    admit();
    return result;
  }

  int inFlight() {
    return inFlight;
  }

  boolean isBusy() {
    return inFlight >= BUSY_CALLS;
  }

  private void admit() {
    // Calls that end at once must not recurse.
    if (!isAdmitting) {
      isAdmitting = true;
      while (slotsTaken < SLOTS && inFlight < IN_FLIGHT_MAX && !waiting.isEmpty()) {
        Runnable start = waiting.iterator().next();
        waiting.remove(start);
        start.run();
      }
      isAdmitting = false;
    }
    if (!isReviewDue && slotsTaken >= SLOTS) {
      isReviewDue = true;
      loop.schedule(REVIEW_MILLIS, this::freeSlotsOfSlowCalls);
    }
  }

  private void freeSlotsOfSlowCalls() {
    long limit = Math.max(SLOT_MILLIS_MIN, Math.min(SLOT_LATENCIES * latency, SLOT_MILLIS_MAX));
    long now = Time.now();
    shares.values().removeIf(share -> !share.isThrottled && now - share.began >= limit);
    slotsTaken = shares.values().stream().mapToInt(Share::slots).sum();
    isReviewDue = false;
    admit();
  }
}
