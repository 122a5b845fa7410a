package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/**
 * A held lock that is a record. Its writes, to keys of that record's partition, throw {@link
 * FencedException} once it has gone. A put of its own key changes only the value.
 */
public sealed class KeyLock extends Store implements Lease, Handle permits Leadership {
  private final Keeper.Taken taken;

  KeyLock(RecordCalls records, Keeper.Taken taken) {
    super(records.guardedBy(taken.guard()).endingWith(taken.keeper().expiry::isOver));
    this.taken = taken;
  }

  public final Bytes key() {
    return taken.guard().key();
  }

  /** Greater than the token of every earlier holder. */
  public final long token() {
    return taken.token();
  }

  @Override
  public final boolean isLost() {
    return taken.keeper().expiry.isOver();
  }

  @Override
  public final CompletableFuture<Void> whenLost() {
    return taken.keeper().expiry.whenOver();
  }

  @Override
  public final void close() {
    loop.close(taken.keeper());
  }

  @Override
  public final CompletableFuture<Void> closeAsync() {
    return loop.closeAsync(taken.keeper());
  }
}
