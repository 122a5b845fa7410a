package evenkeel.client;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.failedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import io.netty.channel.EventLoop;
import io.netty.channel.SingleThreadIoEventLoop;
import io.netty.channel.nio.NioIoHandler;
import io.netty.util.concurrent.FastThreadLocalThread;
import io.netty.util.concurrent.RejectedExecutionHandlers;
import java.util.HashSet;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.RejectedExecutionException;
import java.util.concurrent.ThreadFactory;
import org.jspecify.annotations.Nullable;

/**
 * A client's threads. One event loop owns the connections and all state, so that needs no locks. It
 * never blocks and never runs the application's code: callbacks, files and name lookups have pools
 * that grow as needed.
 */
final class Loop {
  /**
   * What a public method does on the loop. Its future must complete once the caller is cancelled.
   */
  interface Action<T> {
    CompletableFuture<T> start(Caller caller);
  }

  /** What closing the client releases. */
  interface Resource {
    /** Completes when there is nothing left to release. It may be called again. */
    CompletableFuture<Void> release();

    /** The client ends before the release has. */
    default void abort() {}

    /** Whether the application can no longer reach it. */
    default boolean isAbandoned() {
      return false;
    }
  }

  private enum State {
    OPEN,
    RELEASING,
    CLOSED
  }

  private static final long SHUTDOWN_MILLIS = 2_000;
  private static final long RELEASE_MILLIS_MIN = 1_000;

  /**
   * How long the loop runs tasks before it turns to its sockets. With Netty's default of a second,
   * a burst of calls would time out before their connection is made.
   */
  private static final long TASKS_MILLIS_MAX = 1;

  final long timeout;
  final EventLoop events;
  final Releases releases = new Releases(this);

  /** What the application's threads ask for: calls, their cancellation and closing, in order. */
  private final Backlog inbox = new Backlog(this::executeSoon);

  /** The calls whose deadlines have passed. */
  private final Backlog overdue = new Backlog(this::executeSoon);

  private final Callbacks callbacks = new Callbacks(daemons("evenkeel-callback"));
  private final ExecutorService blocking = Executors.newCachedThreadPool(daemons("evenkeel-io"));
  private final CountDownLatch ended = new CountDownLatch(1);
  private final Set<Caller> callers = new HashSet<>();
  private final Set<Resource> resources = new LinkedHashSet<>();
  private State state = State.OPEN;

  /** When a call last succeeded. */
  private long succeededAt;

  /** For how long callers have waited for releases since then. */
  private long releaseWaits;

  Loop(long timeout) {
    this.timeout = timeout;
    ThreadFactory factory = loop -> daemons("evenkeel-loop").newThread(() -> runToEnd(loop));
    events =
        new SingleThreadIoEventLoop(
            /* parent= */ null,
            factory,
            NioIoHandler.newFactory(),
            /* maxPendingTasks= */ Integer.MAX_VALUE,
            RejectedExecutionHandlers.reject(),
            TASKS_MILLIS_MAX);
    everySecond(
        () -> resources.stream().filter(Resource::isAbandoned).toList().forEach(Loop::release));
  }

  /**
   * Blocks for an action. After an interrupt it still waits for the outcome, which then comes at
   * once.
   */
  <T> T call(Action<T> action) {
    var caller = new Caller();
    if (Thread.currentThread().isInterrupted()) {
      caller.cancel(interrupted());
    }
    CompletableFuture<T> outcome = start(action, caller);
    try {
      try {
        return outcome.get();
      } catch (InterruptedException e) {
        execute(() -> caller.cancel(interrupted()));
        Thread.currentThread().interrupt();
        return outcome.join();
      }
    } catch (ExecutionException | CompletionException e) {
      // The loop's stack tells the application nothing.
      throw (EvenkeelException) requireNonNull(e.getCause()).fillInStackTrace();
    }
  }

  <T> CompletableFuture<T> submit(Action<T> action) {
    var caller = new Caller();
    CompletableFuture<T> outcome = start(action, caller);
    var promise = new Promise<>(caller, outcome);
    Futures.after(outcome, () -> callBack(promise::settle));
    return promise;
  }

  /** Implements {@link Handle#close}. */
  void close(Resource resource) {
    try {
      call(caller -> awaitRelease(resource, caller));
    } catch (ClosedException releasedWithTheClient) {
      // Nothing is left to do.
    }
  }

  /** Implements {@link Handle#closeAsync}. */
  CompletableFuture<Void> closeAsync(Resource resource) {
    return submit(caller -> awaitRelease(resource, caller))
        .exceptionally(releasedWithTheClient -> null);
  }

  /**
   * Begins to release everything. After that, or the timeout, it ends all calls, disconnects and
   * stops.
   */
  void shutDown(Runnable disconnect) {
    execute(
        () -> {
          if (state == State.OPEN) {
            state = State.RELEASING;
            CompletableFuture<Void> released =
                Futures.all(List.copyOf(resources).stream().map(Resource::release));
            limitWait(released);
            Futures.after(released, () -> execute(() -> stop(disconnect)));
          }
        });
  }

  /** Waits for {@link #shutDown}. An interrupt only ends the wait. */
  void awaitEnd() {
    // The release of locks must not depend on whether the thread was interrupted before.
    boolean wasInterrupted = Thread.interrupted();
    try {
      if (!ended.await(timeout + 2 * SHUTDOWN_MILLIS, MILLISECONDS)) {
        warn("the client is still closing", null);
      }
    } catch (InterruptedException e) {
      wasInterrupted = true;
    }
    if (wasInterrupted) {
      Thread.currentThread().interrupt();
    }
  }

  /** Runs a task on the loop. Returns false if that has ended. */
  boolean execute(Runnable task) {
    return events.inEventLoop() ? executeSoon(task) : inbox.add(task);
  }

  /** The task does not wait for those that the application has asked for. */
  private boolean executeSoon(Runnable task) {
    try {
      events.execute(task);
      return true;
    } catch (RejectedExecutionException e) {
      return false;
    }
  }

  Timer schedule(long delay, Runnable task) {
    Future<?> scheduled = events.schedule(task, delay, MILLISECONDS);
    return () -> scheduled.cancel(false);
  }

  /** For the deadline of a call. A burst of them yields to other work, so the task may run late. */
  Timer scheduleDeadline(long delay, Runnable task) {
    return schedule(delay, () -> overdue.add(task));
  }

  /** Runs a task after a delay, unless the future has completed by then. */
  void onTimeout(CompletableFuture<?> future, long delay, Runnable task) {
    Futures.after(future, schedule(delay, task)::cancel);
  }

  /** A task that has been scheduled. */
  interface Timer {
    Timer NONE = () -> {};

    void cancel();
  }

  void everySecond(Runnable task) {
    execute(
        () ->
            schedule(
                1000,
                () -> {
                  everySecond(task);
                  task.run();
                }));
  }

  CompletableFuture<Void> sleep(long delay, Caller caller) {
    var slept = new CompletableFuture<Void>();
    Timer timer = schedule(delay, () -> slept.complete(null));
    caller.onCancel(
        cause -> {
          timer.cancel();
          slept.completeExceptionally(cause);
        });
    return slept;
  }

  /** Runs the application's code. */
  void callBack(Runnable callback) {
    callbacks.run(callback);
  }

  /** Runs work that blocks. The future completes on the loop. */
  <T> CompletableFuture<T> offload(Callable<T> work) {
    var done = new CompletableFuture<T>();
    blocking.execute(
        () -> {
          try {
            T value = work.call();
            executeSoon(() -> done.complete(value));
          } catch (Exception e) {
            executeSoon(() -> done.completeExceptionally(e));
          }
        });
    return done;
  }

  /** A log handler is the application's code, and may block. */
  void warn(String message, @Nullable Throwable cause) {
    callBack(() -> Futures.LOG.log(System.Logger.Level.WARNING, message, cause));
  }

  /** Throws if the client is being closed. */
  void hold(Resource resource) {
    if (state != State.OPEN) {
      throw closed();
    }
    resources.add(resource);
  }

  void drop(Resource resource) {
    resources.remove(resource);
  }

  void noteSuccess() {
    succeededAt = Time.now();
    releaseWaits = 0;
  }

  boolean isClosed() {
    return state == State.CLOSED;
  }

  static ClosedException closed() {
    return new ClosedException("the client is closed");
  }

  static void release(Resource resource) {
    var _ = resource.release();
  }

  private <T> CompletableFuture<T> start(Action<T> action, Caller caller) {
    var outcome = new CompletableFuture<T>();
    boolean isRunning =
        execute(
            () -> {
              callers.add(caller);
              CompletableFuture<T> result =
                  isClosed() ? failedFuture(closed()) : Futures.start(() -> action.start(caller));
              Futures.after(
                  result,
                  () -> {
                    callers.remove(caller);
                    if (caller.claim()) {
                      Futures.forward(result, outcome);
                    } else if (!result.isCompletedExceptionally()
                        && result.join() instanceof Handle unwanted) {
                      var _ = unwanted.closeAsync();
                    }
                  });
            });
    return isRunning ? outcome : failedFuture(closed());
  }

  private CompletableFuture<Void> awaitRelease(Resource resource, Caller caller) {
    var over = new CompletableFuture<Void>();
    Futures.after(resource.release(), () -> over.complete(null));
    limitWait(over);
    caller.onCancel(cause -> over.complete(null));
    return over;
  }

  /**
   * All waits for releases share the timeout until a call succeeds. A program that closes one
   * handle after another in an outage, as Spring does, would otherwise wait that long for each.
   */
  private void limitWait(CompletableFuture<Void> wait) {
    long began = Time.now();
    long shortest = Math.min(timeout, RELEASE_MILLIS_MIN);
    long left = Math.max(timeout - releaseWaits, shortest);
    onTimeout(wait, left, () -> wait.complete(null));
    Futures.after(wait, () -> releaseWaits += Time.now() - Math.max(began, succeededAt));
  }

  private void stop(Runnable disconnect) {
    state = State.CLOSED;
    List.copyOf(callers).forEach(caller -> caller.cancel(closed()));
    List.copyOf(resources).forEach(Resource::abort);
    disconnect.run();
    var _ = events.shutdownGracefully(0, SHUTDOWN_MILLIS, MILLISECONDS);
  }

  private void runToEnd(Runnable loop) {
    try {
      loop.run();
    } finally {
      inbox.end();
      callbacks.shutDown();
      blocking.shutdownNow();
      ended.countDown();
    }
  }

  private static CancelledException interrupted() {
    return new CancelledException("the thread was interrupted");
  }

  private static ThreadFactory daemons(String name) {
    return task -> {
      Thread thread = new FastThreadLocalThread(task, name);
      thread.setDaemon(true);
      return thread;
    };
  }

  /**
   * Either the application completes it, which cancels the action, or it gets the action's result;
   * never both.
   */
  private final class Promise<T> extends CompletableFuture<T> {
    private final Caller caller;
    private final CompletableFuture<T> outcome;

    Promise(Caller caller, CompletableFuture<T> outcome) {
      this.caller = caller;
      this.outcome = outcome;
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
      return giveUp() && super.cancel(mayInterrupt);
    }

    @Override
    public boolean complete(T value) {
      return giveUp() && super.complete(value);
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
      return giveUp() && super.completeExceptionally(error);
    }

    private boolean giveUp() {
      if (!caller.abandon()) {
        settle();
        return false;
      }
      execute(() -> caller.cancel(new CancelledException("the call was cancelled")));
      return true;
    }

    private void settle() {
      try {
        super.complete(outcome.join());
      } catch (CompletionException e) {
        super.completeExceptionally(Futures.cause(e));
      }
    }
  }
}
