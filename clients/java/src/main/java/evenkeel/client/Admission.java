package evenkeel.client;

import java.util.LinkedHashMap;
import java.util.Map;
import java.util.function.Consumer;

/** Queues the attempts of gets, lists and writes while the client has too many in flight. */
final class Admission {
  /** Leaves some of a connection's 16,384 streams to renewals, locks and pools. */
  private static final int IN_FLIGHT_MAX = 15_000;

  /** With so many calls in flight, a renewal could wait too long behind them. */
  private static final int BUSY_CALLS = 16;

  private static final String TOO_LATE =
      "the call waited behind this client's others for half of its time; make fewer at once";

  /** It stays set, so that the renewals' connection is ready before the next burst. */
  boolean wasBusy;

  private final Loop loop;

  /** Oldest first, each with the timer that ends its wait. */
  private final Map<Runnable, Loop.Timer> waiting = new LinkedHashMap<>();

  private int inFlight;
  private boolean isAdmitting;

  Admission(Loop loop) {
    this.loop = loop;
  }

  /**
   * Runs {@code begin} in its turn, and {@link #end} must then follow. If it is too late before
   * that, {@code giveUp} runs instead. Cancelling the result ends the wait.
   */
  Loop.Timer enter(long deadline, Runnable begin, Consumer<EvenkeelException> giveUp) {
    if (inFlight + waiting.size() + 1 >= BUSY_CALLS) {
      wasBusy = true;
    }
    long now = Time.now();
    if (waiting.isEmpty() && hasCapacity()) {
      start(begin);
      return Loop.Timer.NONE;
    }
    long tooLate = Time.tooLate(now, deadline);
    Runnable turn =
        () -> {
          if (Time.now() < tooLate) {
            start(begin);
          } else {
            giveUp.accept(new OverloadedException(TOO_LATE, "TOO_MANY_IN_FLIGHT", Map.of()));
          }
        };
    Loop.Timer timeout = loop.schedule(tooLate - now, () -> take(turn));
    waiting.put(turn, timeout);
    return () -> dequeue(turn);
  }

  void end() {
    inFlight--;
    admit();
  }

  private boolean hasCapacity() {
    return inFlight < IN_FLIGHT_MAX;
  }

  private void start(Runnable begin) {
    inFlight++;
    begin.run();
  }

  private void admit() {
    // Attempts that end at once must not recurse.
    if (!isAdmitting) {
      isAdmitting = true;
      while (!waiting.isEmpty() && hasCapacity() && !loop.isClosed()) {
        Runnable oldest = waiting.keySet().iterator().next();
        take(oldest);
      }
      isAdmitting = false;
    }
  }

  private void take(Runnable turn) {
    dequeue(turn);
    turn.run();
  }

  private void dequeue(Runnable turn) {
    Loop.Timer timeout = waiting.remove(turn);
    if (timeout != null) {
      timeout.cancel();
    }
  }
}
