package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.lang.ref.WeakReference;
import java.util.NavigableMap;
import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;
import org.jspecify.annotations.Nullable;

/**
 * Keeps a mirror's contents up to date: lists, watches, and lists again if it has missed changes.
 */
final class Replica implements Loop.Resource {
  private final RecordCalls records;
  private final Loop loop;
  private final Bytes prefix;
  private final Caller self = new Caller();
  private @Nullable WeakReference<Mirror> owner;
  private @Nullable Subscription<?, Change> subscription;
  private int failures;

  // The application's threads read these under the lock.
  private NavigableMap<Bytes, Entry> entries = new TreeMap<>();
  private @Nullable EvenkeelException end;
  private long generation;

  Replica(RecordCalls records, Bytes prefix) {
    this.records = records;
    this.loop = records.gateways().loop;
    this.prefix = prefix;
  }

  CompletableFuture<Mirror> open(Caller caller) {
    CompletableFuture<Void> admitted =
        list(caller)
            .thenCompose(
                cursor -> {
                  loop.hold(this);
                  return watch(cursor).awaitAdmission(caller);
                });
    Futures.on(admitted, done -> {}, this::endWith);
    return admitted.thenApply(
        done -> {
          var mirror = new Mirror(loop, this);
          owner = new WeakReference<>(mirror);
          return mirror;
        });
  }

  /** Throws if the contents no longer follow the cluster. */
  synchronized <T> T read(Function<NavigableMap<Bytes, Entry>, T> reader) {
    if (end != null) {
      throw end;
    }
    return reader.apply(entries);
  }

  /**
   * Waits until the contents are newer than a generation, or until the deadline. Returns the
   * present one.
   */
  synchronized long awaitChange(long seen, long deadline) throws InterruptedException {
    while (generation == seen && end == null && Time.now() < deadline) {
      wait(Math.max(deadline - Time.now(), 1));
    }
    return read(contents -> generation);
  }

  @Override
  public CompletableFuture<Void> release() {
    endWith(new ClosedException("the mirror or its client is closed"));
    return completedFuture(null);
  }

  @Override
  public boolean isAbandoned() {
    return owner != null && owner.get() == null;
  }

  private CompletableFuture<Cursor> list(Caller caller) {
    return records
        .page(Query.prefix(prefix), /* beginsScan= */ true, caller)
        .thenCompose(
            first -> {
              Cursor cursor = RecordCalls.cursorOf(first);
              var listed = new CompletableFuture<Void>();
              collect(first, new TreeMap<>(), listed, caller);
              return listed.thenApply(done -> cursor);
            });
  }

  private void collect(
      Page page, NavigableMap<Bytes, Entry> found, CompletableFuture<Void> listed, Caller caller) {
    page.entries().forEach(entry -> found.put(entry.key(), entry));
    if (page.nextToken().isPresent()) {
      Query rest = Query.prefix(prefix).withPageToken(page.nextToken().get());
      Futures.on(
          Futures.start(() -> records.page(rest, /* beginsScan= */ false, caller)),
          next -> collect(next, found, listed, caller),
          listed::completeExceptionally);
    } else {
      change(() -> entries = found);
      listed.complete(null);
    }
  }

  private Subscription<?, Change> watch(Cursor cursor) {
    var changes = new Changes(Selector.prefix(prefix).message, cursor);
    subscription = new Subscription<>(records.gateways(), changes);
    subscription.open();
    follow(subscription, changes);
    return subscription;
  }

  private void follow(Subscription<?, Change> current, Changes changes) {
    Futures.on(
        current.next(self),
        first -> {
          failures = 0;
          // A reader sees all of a batch, or none.
          change(
              () -> {
                apply(first);
                while (!changes.pending.isEmpty()) {
                  apply(changes.take());
                }
              });
          follow(current, changes);
        },
        error ->
            recover(error, error.isTransient() ? () -> follow(current, changes) : this::listAgain));
  }

  private void listAgain() {
    Futures.on(
        Futures.start(() -> list(self)), this::watch, error -> recover(error, this::listAgain));
  }

  private void recover(EvenkeelException error, Runnable retry) {
    if (error.isTransient() || error instanceof PositionNotAvailableException) {
      loop.warn("the mirror of '" + prefix + "' is behind: " + error.getMessage(), null);
      Futures.on(loop.sleep(Time.backoff(++failures), self), slept -> retry.run(), this::endWith);
    } else {
      endWith(error);
    }
  }

  private void apply(Change change) {
    Entry known = entries.get(change.entry().key());
    // Later pages of the list are ahead of the watch.
    if (known == null || known.position() <= change.entry().position()) {
      entries.compute(change.entry().key(), (key, old) -> change.deleted() ? null : change.entry());
    }
  }

  private void endWith(EvenkeelException cause) {
    change(() -> end = end == null ? cause : end);
    self.cancel(cause);
    if (subscription != null) {
      Loop.release(subscription);
    }
    loop.drop(this);
  }

  private synchronized void change(Runnable update) {
    update.run();
    generation++;
    notifyAll();
  }
}
