package evenkeel.client;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.function.Consumer;
import org.jspecify.annotations.Nullable;

/**
 * The futures with which the application awaits one event. Any thread may ask for one.
 *
 * <p>Each caller gets its own, which it may cancel. A future that it drops instead may still have
 * callbacks, and has to be kept. So beyond a limit, callers share one that none of them can end.
 */
final class Notices {
  private static final int SEPARATE_MAX = 1_024;

  private final CompletableFuture<Void> event;
  private final Consumer<CompletableFuture<Void>> settle;
  private final Map<Object, CompletableFuture<Void>> pending = new HashMap<>();
  private @Nullable Shared shared;

  /** After the event, {@code settle} completes each future on a thread for callbacks. */
  Notices(Loop loop, CompletableFuture<Void> event, Consumer<CompletableFuture<Void>> settle) {
    this.event = event;
    this.settle = settle;
    Futures.after(
        event, () -> takeAll().forEach(notice -> loop.callBack(() -> settle.accept(notice))));
  }

  synchronized CompletableFuture<Void> next() {
    if (pending.size() < SEPARATE_MAX) {
      return separate();
    }
    shared = shared == null ? new Shared(separate()) : shared;
    return shared;
  }

  private synchronized CompletableFuture<Void> separate() {
    var notice = new CompletableFuture<Void>();
    if (event.isDone()) {
      settle.accept(notice);
    } else {
      var key = new Object();
      pending.put(key, notice);
      Futures.after(notice, () -> forget(key));
    }
    return notice;
  }

  private synchronized void forget(Object key) {
    pending.remove(key);
  }

  private synchronized List<CompletableFuture<Void>> takeAll() {
    var all = List.copyOf(pending.values());
    pending.clear();
    return all;
  }

  /** Only the event completes it. A timeout applies to a separate future, which then goes. */
  private final class Shared extends CompletableFuture<Void> {
    Shared(CompletableFuture<Void> source) {
      var _ =
          source.handle(
              (value, error) ->
                  error == null ? super.complete(null) : super.completeExceptionally(error));
    }

    @Override
    public boolean cancel(boolean mayInterrupt) {
      return isCancelled();
    }

    @Override
    public boolean complete(Void value) {
      return false;
    }

    @Override
    public boolean completeExceptionally(Throwable error) {
      return false;
    }

    @Override
    public CompletableFuture<Void> orTimeout(long timeout, TimeUnit unit) {
      return separate().orTimeout(timeout, unit);
    }

    @Override
    public CompletableFuture<Void> completeOnTimeout(Void value, long timeout, TimeUnit unit) {
      return separate().completeOnTimeout(null, timeout, unit);
    }
  }
}
