package evenkeel.client;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * Tasks of which there can be very many at once. The loop runs them in order, a portion at a time.
 * In its own queue, a burst of them would hold up every response and renewal until it has passed.
 */
final class Backlog {
  static final int PORTION = 128;

  private final Consumer<Runnable> loop;
  private final Queue<Runnable> tasks = new ConcurrentLinkedQueue<>();
  private final AtomicBoolean isScheduled = new AtomicBoolean();
  private volatile boolean hasEnded;

  Backlog(Consumer<Runnable> loop) {
    this.loop = loop;
  }

  /** Any thread may call this. Returns false if the task will not run, since the loop has ended. */
  boolean add(Runnable task) {
    tasks.add(task);
    schedule();
    return !(hasEnded && tasks.remove(task));
  }

  /** The loop's last step, which runs what is left. */
  void end() {
    hasEnded = true;
    run(Integer.MAX_VALUE);
  }

  private void schedule() {
    if (isScheduled.compareAndSet(false, true)) {
      loop.accept(this::runPortion);
    }
  }

  private void runPortion() {
    run(PORTION);
    isScheduled.set(false);
    if (!tasks.isEmpty()) {
      schedule();
    }
  }

  private void run(int limit) {
    for (int count = 0; count < limit; count++) {
      Runnable task = tasks.poll();
      if (task == null) {
        return;
      }
      try {
        task.run();
      } catch (RuntimeException | Error bug) {
        Futures.report(bug);
      }
    }
  }
}
