package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/**
 * Something that the client renews, and that can be lost for good. Releasing it counts as losing
 * it.
 */
public interface Lease {
  /**
   * True before anybody else can hold it. It may turn true at any moment, which is why writes are
   * fenced.
   */
  boolean isLost();

  /** Completes once {@link #isLost} is true. */
  CompletableFuture<Void> whenLost();
}
