package evenkeel.client;

import java.util.concurrent.CompletableFuture;

/** Something that holds resources until it or its client is closed. */
public interface Handle extends AutoCloseable {
  /**
   * Releases what this holds, and waits for at most the client's timeout, which all handles share
   * in an outage. After that, or an interrupt, it continues in the background. Closing again does
   * no harm.
   */
  @Override
  void close();

  /** As {@link #close}. Cancelling the future does not stop the release. */
  CompletableFuture<Void> closeAsync();
}
