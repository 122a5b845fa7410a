package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/** Something that the client renews, and that can be lost for good. */
public interface Lease {
  /**
   * True before anybody else can hold it, and so also once it is closed. It may turn true at any
   * moment, which is why writes are fenced.
   */
  boolean isLost();

  /**
   * Completes when it is lost. If it or its client is closed first, the future is cancelled. While
   * 1,024 of these futures are pending, further calls share one that callers cannot cancel.
   */
  CompletableFuture<Void> whenLost();
}
