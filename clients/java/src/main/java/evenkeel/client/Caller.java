package evenkeel.client;

import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * Whoever waits for a result on the loop, and may stop waiting. Its steps run one after another.
 */
final class Caller {
  private enum State {
    WAITING,
    SERVED,
    GONE
  }

  private final AtomicReference<State> state = new AtomicReference<>(State.WAITING);
  private @Nullable EvenkeelException cause;
  private Consumer<EvenkeelException> step = cause -> {};

  /** Sets how to end the current step. It runs at once if the caller has been cancelled. */
  void onCancel(Consumer<EvenkeelException> endStep) {
    step = endStep;
    if (cause != null) {
      endStep.accept(cause);
    }
  }

  void cancel(EvenkeelException why) {
    if (cause == null) {
      cause = why;
      step.accept(why);
    }
  }

  /** Whether the caller will get the result. If so, it can no longer {@link #abandon} it. */
  boolean claim() {
    return state.compareAndExchange(State.WAITING, State.SERVED) != State.GONE;
  }

  /** Whether the caller will get no result. Any thread may call this. */
  boolean abandon() {
    return state.compareAndExchange(State.WAITING, State.GONE) != State.SERVED;
  }
}
