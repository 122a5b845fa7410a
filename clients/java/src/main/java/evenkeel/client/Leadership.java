package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/** The key lock of an election's leader. Closing it resigns. */
public final class Leadership extends KeyLock {
  Leadership(RecordCalls records, Keeper.Taken taken) {
    super(records, taken);
  }

  /**
   * Changes the value that observers see.
   *
   * @throws FencedException if this process no longer leads
   */
  public void proclaim(String value) {
    proclaim(Bytes.of(value));
  }

  public void proclaim(Bytes value) {
    execute(Operation.update(key(), value));
  }

  public CompletableFuture<Void> proclaimAsync(Bytes value) {
    return loop.submit(executing(Operation.update(key(), value), result -> null));
  }
}
