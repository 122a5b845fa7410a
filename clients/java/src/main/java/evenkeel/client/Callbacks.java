package evenkeel.client;

import java.util.Queue;
import java.util.concurrent.ConcurrentLinkedQueue;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Runs the application's code. A callback may block, so none waits for another: whenever one is
 * queued, a spare thread is on its way. Yet quick ones share a thread, because the loop could not
 * wake or start one for each call of a burst.
 */
final class Callbacks {
  private final ThreadFactory factory;
  private final ExecutorService threads;
  private final Queue<Runnable> queue = new ConcurrentLinkedQueue<>();
  private final AtomicBoolean hasSpare = new AtomicBoolean();

  Callbacks(ThreadFactory factory) {
    this.factory = factory;
    threads = Executors.newCachedThreadPool(factory);
  }

  /** After {@link #shutDown}, it runs on the caller's thread. */
  void run(Runnable callback) {
    if (threads.isShutdown()) {
      callback.run();
    } else {
      queue.add(callback);
      callSpare();
    }
  }

  /** Those that are queued still run. */
  void shutDown() {
    threads.shutdown();
  }

  private void callSpare() {
    if (hasSpare.compareAndSet(false, true)) {
      try {
        threads.execute(this::drain);
      } catch (RejectedExecutionException isShutDown) {
        factory.newThread(this::drain).start();
      }
    }
  }

  private void drain() {
    hasSpare.set(false);
    for (Runnable next = queue.poll(); next != null; next = queue.poll()) {
      if (!queue.isEmpty()) {
        callSpare();
      }
      next.run();
      // An interrupt of one callback must not cancel the calls of the next.
      var _ = Thread.interrupted();
    }
  }
}
