package evenkeel.client;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.concurrent.CompletableFuture;

/** Delivers each change once, in order within its partition. */
public final class Watch extends Feed<Change> {
  private final Changes changes;
  private volatile Cursor beforePeek;

  private Watch(Loop loop, Subscription<?, Change> subscription, Changes changes) {
    super(loop, subscription);
    this.changes = changes;
    beforePeek = changes.cursor();
  }

  static CompletableFuture<Watch> open(RecordCalls records, Selector selector, Caller caller) {
    return start(records, selector, caller)
        .thenApply(
            cursor -> {
              var changes = new Changes(selector.message, cursor);
              var subscription = new Subscription<>(records.gateways(), changes);
              return subscription.openFor(
                  new Watch(records.gateways().loop, subscription, changes));
            });
  }

  /** Where to continue after the last change that was taken. See {@link Selector#after}. */
  public Cursor cursor() {
    return hasPeeked() ? beforePeek : changes.cursor();
  }

  @Override
  void willPeek() {
    beforePeek = changes.cursor();
  }

  private static CompletableFuture<Cursor> start(
      RecordCalls records, Selector selector, Caller caller) {
    if (selector.cursor != null) {
      return completedFuture(selector.cursor);
    }
    if (!selector.message.getKey().isEmpty()) {
      return Subscription.first(records.gateways(), Source.start(selector.message), caller);
    }
    var prefix = new Bytes(selector.message.getPrefix());
    return records
        .page(Query.prefix(prefix).withPageSize(1), /* beginsScan= */ true, caller)
        .thenCompose(page -> records.tryWatch(prefix, RecordCalls.cursorOf(page), caller));
  }
}
