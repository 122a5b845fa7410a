package evenkeel.client;

import java.util.LinkedHashSet;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.LongFunction;

/**
 * Limits the application's calls in flight, so that a burst neither times itself out nor delays a
 * renewal.
 */
final class Admission {
  private static final int IN_FLIGHT_MAX = 1_024;
  private static final int WAITING_MAX = 100_000;

  private final long timeout;
  private final Set<Runnable> waiting = new LinkedHashSet<>();
  private int inFlight;
  private boolean isAdmitting;

  Admission(long timeout) {
    this.timeout = timeout;
  }

  /**
   * The call gets what is left of the timeout. No wait is longer, since the calls before it end
   * earlier.
   */
  <T> CompletableFuture<T> run(Caller caller, LongFunction<CompletableFuture<T>> call) {
    if (waiting.size() >= WAITING_MAX) {
      String message = WAITING_MAX + " calls of this client are waiting; await some futures first";
      throw new OverloadedException(message, "TOO_MANY_IN_FLIGHT", Map.of());
    }
    long deadline = Time.now() + timeout;
    var result = new CompletableFuture<T>();
    Runnable start =
        () -> {
          long left = deadline - Time.now();
          if (left <= 0) {
            result.completeExceptionally(
                new UnavailableException("the call waited behind others for all of its timeout"));
            return;
          }
          inFlight++;
          Futures.forward(Futures.start(() -> call.apply(left)), result);
          Futures.after(
              result,
              () -> {
                inFlight--;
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

  private void admit() {
    // Calls that end at once must not recurse.
    if (!isAdmitting) {
      isAdmitting = true;
      while (inFlight < IN_FLIGHT_MAX && !waiting.isEmpty()) {
        Runnable start = waiting.iterator().next();
        waiting.remove(start);
        start.run();
      }
      isAdmitting = false;
    }
  }
}
